#!/usr/bin/env python3
"""Records the data directories, archive, backups and frames of a release, for tools/cli/tests/it/frozen.rs.

    cargo test --workspace --no-run && tools/cli/tests/record-release.py target/debug/tidelog

The script writes the folder version-MAJOR.MINOR beside itself, and refuses to change it once the release has its tag.
It also runs the examples kv and raft_log from target/debug/examples, so build them from the commit of the program.
It needs kcat and GNU tar."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

# The tests never listen on this address, so their nodes reach nobody when they dial a recorded address.
HOST = "127.63.0.1"
# The history of the two nodes. Nothing may expire by age, because the tests run for years. The archive's location must
# be absolute, and this one follows the nodes' working directory. The first filler causes checkpoints, and leaves enough
# nearly empty segments for a rewrite into a sorted segment. The second one causes a snapshot of the core.
HISTORY = """
tidelog cluster set --archive /proc/self/cwd/archive
tidelog log create orders --partitions 2 --quota 1GB
seq -f order-%g 6 | tidelog append orders --session import --first-sequence 1
seq -f batched-%g 4 | tidelog append orders --partition 1 --batch 2
tidelog log trim orders --partition 0 --before 2 --yes
tidelog cursor set orders billing --partition 0 --offset 3
echo fenced | tidelog append --expect 0 --fence 7:3
tidelog log create sealed; echo last | tidelog append sealed; tidelog log seal sealed
tidelog log create deleted; tidelog log delete deleted --yes
tidelog log create compacted -c cleanup.policy=compact -c max.compaction.lag.ms=100 -c delete.retention.ms=3153600000000
for r in a:replaced b:kept c:replaced c: a:newest; do echo ${r#*:} | tidelog append compacted -k ${r%:*} -H h=1 -Z; done
until tidelog read compacted >records && ! grep -q replaced records; do sleep 0.1; done
tidelog log create tiered -c remote.storage.enable=true -c local.retention.ms=100
seq -f archived-%050g 5 | tidelog append tiered
until tidelog log describe tiered --output json | grep -q '"local_start":5'; do sleep 0.1; done
tidelog log alter tiered -c remote.log.copy.disable=true
tidelog log create events
seq -f key:event-%g 9 | kcat -b $KAFKA -P -t events -K: -H h=1 -z gzip -X enable.idempotence=true
kcat -b $KAFKA -G readers -X auto.offset.reset=earliest -e events
tidelog kv put jobs/limit 20; tidelog kv put jobs/deleted 1
tidelog lease grant printer --ttl 1h --holder desk
tidelog acl grant shop read,append,write --logs orders --keys jobs/; tidelog quota set shop --keys 10
echo first-password | tidelog user set shop
tidelog backup create --to backup
tidelog log create filler
for n in {1..5}; do echo between-$n | tidelog append events; \
    for _ in {1..16}; do head -c 1M /dev/zero; echo; done | tidelog append filler --timeout 60s; done
tidelog log trim filler --before 80 --yes
while compgen -G 'data?/*/0000000000000000.wal'; do sleep 0.1; done; ls data{1,2}/*/*.sorted
until ls data{1,2}/snap/*/*.snap; do printf %24000s | tidelog kv put filler -; done; tidelog kv delete filler
"""
# The changes after a restart, which are only in the end of the WAL and in the incremental backup.
LATER_HISTORY = """
tidelog log create later
echo again | tidelog append orders --session import --first-sequence 7
echo dirty | tidelog append compacted --key d
echo local | tidelog append tiered
tidelog kv put jobs/later yes; tidelog kv delete jobs/deleted
tidelog acl revoke intern
tidelog lease grant scanner --ttl 1h --holder later
echo second-password | tidelog user set later --iterations 8192
tidelog backup create --to backup
"""
# Commands, with the fields of their JSON output that must stay the same, also after a restore. Their input is `again`.
CHECKS = {
    "log list": "name state partition_count settings",
    "read default": "offset timestamp_ms payload end",
    "read orders": "partition offset timestamp_ms payload end",
    "read sealed --partition 0": "offset payload end sealed",
    "read compacted": "offset timestamp_ms payload kafka end",
    "read tiered --from 0": "offset timestamp_ms payload end",
    "read events": "offset payload kafka end",
    "cursor list orders": "name partition offset",
    "group describe readers": "partitions",
    "kv list jobs/": "key value",
    "acl list": "name revoked grants quotas",
    "user list": "name credentials",
    "append sealed": "outcome",
    "append --fence 7:2": "outcome",
}
# These hold only for the data directories, because a restore changes versions, and ends sessions and leases.
DIRECTORY_CHECKS = {
    "kv get jobs/limit": "value version",
    "lease list": "lease resource holder ttl_ms",
    "append orders --session import --first-sequence 7": "outcome offset",
}
# The history of a typed state machine. Its first commands remain only in its snapshot, and the last two come after it.
TYPED_HISTORY = """
kv put typed.toml a old; kv put typed.toml b kept; kv put typed.toml c deleted
until ls typed/snap/*/*.snap; do kv put typed.toml filler "$(printf %100000s)"; done
while tidelog log describe kv --output json | grep -q '"start":0'; do sleep 0.1; done
tidelog backup create --to typed-backup
kv put typed.toml a new; kv delete typed.toml c
tidelog backup create --to typed-backup
tidelog backup prune --from typed-backup --keep 0s --yes
"""
# The commands whose connections to a new node are recorded.
CONVERSATION = """
echo plain | tidelog append
seq 2 | tidelog append --session talk --first-sequence 1 --batch 2
echo conditional | tidelog append --expect 3 --fence 7:3
! echo rejected | tidelog append --expect 0
tidelog read --partition 0
tidelog log trim default --before 1 --yes
tidelog cursor set default billing --offset 2
tidelog kv put greeting hello; tidelog kv get greeting
tidelog log create created --partitions 2
tidelog cluster accept-time
"""
CONVERSATION_CHECKS = {
    "read default": "offset payload end",
    "cursor list default": "name offset",
    "kv get greeting": "value",
    "log list": "name partition_count",
    "append --fence 7:2": "outcome",
}
# The stale bytes of spare segments would only enlarge the recording.
REMOVE_SPARES = "rm -f {data?/*,typed/*,local}/free-*"
KEEPALIVE, STATUS_RESPONSE = 3, 50


def shell(line, check=True):
    done = subprocess.run(["bash", "-ec", line], input="again\n", capture_output=True, text=True, timeout=90)
    if check and done.returncode:
        sys.exit(f"error: `{line}` has failed:\n{done.stdout}{done.stderr}")
    return done


def configure(name, id, ports, listen=None):
    own = f"{HOST}:{ports[id - 1]}"
    nodes = ", ".join(f'{{ id = {n}, address = "{HOST}:{port}" }}' for n, port in enumerate(ports, 1))
    Path(f"{name}.toml").write_text(f"""
        node = {{ id = {id}, create = true, data_dir = "{name}", listen = "{listen or own}", advertise = "{own}" }}
        cluster = {{ name = "frozen", partitions = 1, nodes = [{nodes}] }}
        wal = {{ segment_size = "16MiB", spare_segments = 1, budget = "64MiB" }}
        limits.session_expiry = "3650d"
        snapshot.every = "1MiB"
        """)


@contextlib.contextmanager
def running(*lines, stop=signal.SIGKILL):
    with open("nodes.log", "w") as log:
        nodes = [subprocess.Popen(["env", *line.split()], stdout=log, stderr=log) for line in lines]
    try:
        yield
    except BaseException:
        subprocess.run(["grep", "-v", "audit:", "nodes.log"])
        raise
    finally:
        for node in nodes:
            node.send_signal(stop)
        for node in nodes:
            node.wait()


def run_script(script):
    for line in ["tidelog health --wait 60s", *script.strip().splitlines()]:
        shell(line)


def expected(command, fields):
    done, fields = shell(f"tidelog {command} --output json", check=False), fields.split()
    lines = [{key: line[key] for key in fields if key in line} for line in map(json.loads, done.stdout.splitlines())]
    if missing := set(fields).difference(*lines):
        sys.exit(f"error: `{command}` does not print the fields {missing}:\n{done.stdout}{done.stderr}")
    return {"command": command, "code": done.returncode, "lines": lines}


def write_lines(path, values):
    Path(path).write_text("".join(json.dumps(value) + "\n" for value in values))


def pack(name, files):
    if found := shell(f'grep -rlF "$PWD" {files}', check=False).stdout:
        sys.exit(f"error: these files contain the path of the temporary directory:\n{found}")
    # Tar leaves out the zeros only of files that have holes, which the copy creates.
    tar = "tar --create --sparse --hole-detection=raw --format=gnu --owner=0 --group=0 --numeric-owner -I 'gzip -9'"
    shell(f"mkdir copy; cp -r --sparse=always {files} copy; (cd copy; {tar} -f ../out/{name}.tar.gz *); rm -r copy")


def record_directories():
    os.mkdir("archive")
    for id in 1, 2:
        configure(f"data{id}", id, [7101, 7102])
    gateway = "TIDELOG_KAFKA_ADVERTISE={host}:{9090+id} TIDELOG_KAFKA_LISTEN=" + HOST
    nodes = [f"{gateway}:909{id} tidelog serve --config data{id}.toml" for id in (1, 2)]
    with running(*nodes, stop=signal.SIGTERM):
        run_script(HISTORY)
    shell(REMOVE_SPARES)
    with running(*nodes):
        run_script(LATER_HISTORY)
        write_lines("out/expected.jsonl", itertools.starmap(expected, CHECKS.items()))
        write_lines("out/expected-directories.jsonl", itertools.starmap(expected, DIRECTORY_CHECKS.items()))
    configure("typed", 1, [7103])
    os.environ["TIDELOG_CLUSTER"] = f"{HOST}:7103"
    with running("kv run typed.toml"):
        run_script(TYPED_HISTORY)
    shell("raft_log local")
    shell(REMOVE_SPARES)
    pack("directories", "data? typed local")
    pack("archive", "archive")
    pack("backups", "backup typed-backup")


def read_frame(stream):
    """Returns the next frame that is not a keepalive, or nothing at the end of the stream."""
    with contextlib.suppress(ConnectionResetError):
        while header := stream.read(64):
            frame = header + stream.read(sum(n + -n % 64 for n in struct.unpack_from("<12xI4xI", header)))
            if header[9] != KEEPALIVE:
                return frame


def record_peer_hello():
    with socket.create_server((HOST, 7102)) as peer, running("tidelog serve --config data1.toml"):
        peer.settimeout(60)
        Path("peer-hello.bin").write_bytes(read_frame(peer.accept()[0].makefile("rb")))


def record_client_frames():
    """Records at a proxy, whose address the node advertises. It forwards one request of a connection at a time."""
    exchanges = []

    def relay(number, client):
        with client, socket.create_connection((HOST, 7201)) as node:
            requests, responses = client.makefile("rb"), node.makefile("rb")
            while request := read_frame(requests):
                node.sendall(request)
                response = read_frame(responses)
                # A status describes the host, so only its header is kept.
                kept = response[:64] if response[9] == STATUS_RESPONSE else response
                exchanges.append({"connection": number, "request": [*request], "response": [*kept]})
                client.sendall(response)

    def accept(proxy):
        for number in itertools.count():
            threading.Thread(target=relay, args=(number, proxy.accept()[0]), daemon=True).start()

    configure("talk", 1, [7104], listen=f"{HOST}:7201")
    os.environ["TIDELOG_CLUSTER"] = f"{HOST}:7104"
    with running("tidelog serve --config talk.toml"):
        threading.Thread(target=accept, args=(socket.create_server((HOST, 7104)),), daemon=True).start()
        shell(f"until : </dev/tcp/{HOST}/7201; do sleep 0.1; done; tidelog health --wait 60s")
        exchanges.clear()
        shell(CONVERSATION)
        write_lines("client.jsonl", exchanges)
        write_lines("out/expected-frames.jsonl", itertools.starmap(expected, CONVERSATION_CHECKS.items()))


if len(sys.argv) != 2 or not os.access(sys.argv[1], os.X_OK):
    sys.exit(__doc__)
here, program = Path(__file__).resolve().parent, Path(sys.argv[1]).resolve()
version = ".".join(subprocess.check_output([program, "--version"], text=True).split()[1].split(".")[:2])
if subprocess.check_output(["git", "-C", here, "tag", "--list", f"v{version}.0"]):
    sys.exit(f"error: version {version} has been released, so its recording must not change.")
with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
    os.mkdir("out")
    os.symlink(program, "tidelog")
    for name in [name for name in os.environ if name.startswith("TIDELOG_")]:
        del os.environ[name]
    path = f"{work}:{here.parents[2]}/target/debug/examples:{os.environ['PATH']}"
    os.environ.update(PATH=path, TIDELOG_CLUSTER=f"{HOST}:7101", TIDELOG_LOG="warn", KAFKA=f"{HOST}:9091")
    shell("type kcat kv raft_log")
    record_directories()
    record_peer_hello()
    record_client_frames()
    pack("frames", "client.jsonl peer-hello.bin")
    Path("out/types.txt").write_bytes(subprocess.check_output([here / "serialized-types.py"]))
    for file in sorted(shutil.copytree("out", here / f"version-{version}", dirs_exist_ok=True).iterdir()):
        print(file, file.stat().st_size, "bytes")
