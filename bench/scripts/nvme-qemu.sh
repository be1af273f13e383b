#!/usr/bin/env bash
# Boots Debian's cloud kernel in QEMU with five emulated NVMe disks. On each disk, `doctor` must identify the device correctly
# and `demo` must pass. Two of the demos use polled I/O, and one uses the blocking backend.
# QEMU runs without KVM, so this says nothing about speed.
#
#   nvme-qemu.sh TIDELOG [IO_TESTS]
#
# TIDELOG is the binary. IO_TESTS is the test binary of engine/io/tests/it, whose conformance suite then runs on the
# polled disks.
# It needs an x86-64 Debian with qemu-system-x86, busybox-static, cpio, e2fsprogs, xfsprogs, xz-utils and python3.
set -euo pipefail
source "$(dirname "$0")/guest.sh"
[[ $# =~ ^[12]$ && -x $1 && -x ${2:-$1} ]] || fail 2 "name the programs. Example: $0 target/release/tidelog"
here=$(cd "$(dirname "$0")" && pwd)
prepare_guest "$1"

# Serial number, sector size, volatile cache, file system, polled I/O, backend. Disk d is reached through NVMe multipath.
disks="a 512 on ext4 true uring
b 4096 on xfs false uring
c 512 off ext4 false uring
d 4096 off xfs true uring
e 512 on ext4 false blocking"

[ $# -eq 1 ] || add "$2" io-tests
echo "$disks" >"$root/disks"
echo "${CARGO_TARGET_DIR:-$(cd "$here/../.." && pwd)/target}/tmp" >"$root/test-dir"

cat >"$root/init" <<'GUEST'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs none /dev; mount -t proc none /proc; mount -t sysfs none /sys
trace=/sys/kernel/tracing
mount -t tracefs none $trace
echo 16384 >$trace/buffer_size_kb
ip link set lo up
for module in /libcrc32c.ko /xfs.ko; do [ ! -f $module ] || insmod $module; done
# The results go to the second serial port, one line each.
report() { echo "$serial $*" >/dev/ttyS1; }
traced() { grep -c "$1" /tmp/trace; }
cat >/tmp/node.toml <<CONFIG
profile = ["laptop", "io.toml"]
node = { id = 1, create = true, data_dir = "/disk/node" }
cluster = { name = "trial", partitions = 1, nodes = [{ id = 1, address = "127.0.0.1:7101" }] }
CONFIG
while read -r serial sector cache system polled backend; do
    for _ in $(seq 100); do
        name=$(grep -l "^$serial " /sys/block/nvme?n1/device/serial | cut -d/ -f4)
        [ -b "/dev/$name" ] && break || sleep 0.1
    done
    # QEMU's controller reports a volatile cache even if it is disabled, so override the kernel's setting.
    [ $cache = on ] || for queue in /sys/block/${name%n1}*n1/queue; do echo "write through" >$queue/write_cache; done
    mount -t $system /dev/$name /disk
    printf '[io]\npolled = %s\nbackend = "%s"\n' $polled $backend >/tmp/io.toml
    report doctor "$(tidelog doctor --config /tmp/node.toml --output json </dev/null)"
    echo >$trace/trace; echo 1 >$trace/events/nvme/nvme_setup_cmd/enable
    tidelog demo --seconds 4 --rate 40 --profile laptop,/tmp/io.toml --dir /disk/demo --report /tmp/report </dev/null
    report demo $?
    # The kernel cannot poll for the writes to a new WAL, whose blocks are only allocated. This load gets past those segments.
    [ $polled = false ] || tidelog bench append --dir /disk --profile laptop,/tmp/io.toml --closed 1 --payload 128KiB \
        --settle 60 --rounds 1 --seconds 1 --no-device --quiet </dev/null
    echo 0 >$trace/events/nvme/nvme_setup_cmd/enable; cat $trace/trace >/tmp/trace
    # With one core, queue 1 has an interrupt and queue 2 is polled. Bit 14 of `ctrl` is FUA.
    report commands "$(traced cmd_write)" "$(traced 'qid=2.*cmd_write')" "$(traced 'qid=2.*cmd_write.*ctrl=0x[4c]000')" "$(traced cmd_flush)"
    if [ $polled = true ] && [ -x /bin/io-tests ]; then
        mkdir -p "$(cat /test-dir)"; mount --bind /disk "$(cat /test-dir)"
        io-tests conformance::uring_with_polled </dev/null >/tmp/tests 2>&1
        grep -q 'ok. 1 passed' /tmp/tests
        report conformance $?
        cat /tmp/tests; umount "$(cat /test-dir)"
    fi
    grep -E 'WARN|ERROR' /disk/demo/*.log | tail -n 10
    umount /disk
done </disks
poweroff -f
GUEST

devices=(-device "nvme-subsys,id=subsystem")
while read -r serial sector cache system _; do
    image=$work/$serial.img
    truncate -s 4G "$image"
    case $system in
        ext4) mkfs.ext4 -q -b 4096 -E lazy_journal_init=1 -O ^uninit_bg -N 4096 "$image" ;;
        xfs) mkfs.xfs -q -s size="$sector" "$image" ;;
    esac
    [ "$serial" = d ] && path=,subsys=subsystem || path=
    devices+=(-drive "file=$image,if=none,format=raw,id=$serial,cache=unsafe" -device "nvme,id=nvme-$serial,serial=$serial$path"
        -device "nvme-ns,bus=nvme-$serial,drive=$serial,logical_block_size=$sector,physical_block_size=$sector,write-cache=$cache")
done <<<"$disks"

run_guest nvme.poll_queues=1 -smp 1 "${devices[@]}"

python3 - "$work/results" "$disks" $# <<'CHECK' || { cat "$work/console"; fail 1 "a check failed. The guest's output is above."; }
import json, re, sys
told = {(serial, what): rest.strip() for serial, what, rest in (line.split(' ', 2) for line in open(sys.argv[1]))}
wrong = False
for serial, sector, cache, system, polled, backend in map(str.split, sys.argv[2].splitlines()):
    cache, asked = cache == 'on', polled == 'true'
    doctor = json.loads(told[serial, 'doctor'])
    device, kernel = doctor['storage']['device'], doctor['machine']['kernel']
    version = tuple(map(int, re.findall(r'\d+', kernel)[:2]))
    # NVMe multipath has poll queues since Linux 5.16. Before that the node must run without polling.
    queues = serial != 'd' or version >= (5, 16)
    polled = asked and queues
    writes, polled_writes, with_fua, flushes = map(int, told[serial, 'commands'].split())
    found = dict(device, **doctor['io'], **doctor['storage']['mount'], demo=told[serial, 'demo'],
                 conformance=told.get((serial, 'conformance')), writes=writes > 0, polled_writes=polled_writes > 0,
                 flushes=flushes > 0, polled_with_fua=with_fua > 0)
    expected = dict(kind='nvme', model='QEMU NVMe Ctrl', logical_block_bytes=int(sector), physical_block_bytes=int(sector),
                    volatile_cache=cache, poll_queues=queues, rotational=False, file_system=system, backend=backend,
                    sync='dsync', polled=polled, demo='0', writes=True, flushes=cache,
                    conformance='0' if asked and sys.argv[3] == '2' else None)
    if cache:
        expected['fua'] = True
    # Later kernels may complete the writes of a polled ring by interrupts: see docs/internals/design/io.md.
    if not polled or version < (6, 6):
        expected.update(polled_writes=polled, polled_with_fua=polled and cache)
    print(f"Linux {kernel}, {device['name']}, {sector} B, cache {cache}, {system}, {backend}, io.polled {asked}: "
          f"{writes} writes, {polled_writes} of them polled, {with_fua} of those with FUA; {flushes} flushes")
    for name, value in expected.items():
        if found.get(name) != value:
            wrong = True
            print(f"  {name} is {found.get(name)!r}, not {value!r}")
sys.exit(wrong)
CHECK
echo "doctor and demo pass on all disks"
