#!/usr/bin/env bash
# Boots Debian's cloud kernel in QEMU with two NUMA nodes, each with two cores and two emulated NVMe drives. `config init` lays out
# one node for each drive. Each shard and its buffers must be on the NUMA node of its drive, and an unplugged drive must stop
# exactly one node. QEMU runs without KVM, so this says nothing about speed.
#
#   numa-qemu.sh TIDELOG
#
# It has the same dependencies as nvme-qemu.sh.
set -euo pipefail
source "$(dirname "$0")/guest.sh"
[[ $# -eq 1 && -x $1 ]] || fail 2 "name the program. Example: $0 target/release/tidelog"
prepare_guest "$1"

cat >"$root/init" <<'GUEST'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs none /dev; mount -t proc none /proc; mount -t sysfs none /sys
ip link set lo up
report() { echo "$*" >/dev/ttyS1; }
disk() { grep -l "^$1 " /sys/block/nvme?n1/device/serial | cut -d/ -f4; }
for drive in a b c d; do
    for _ in $(seq 100); do [ -b "/dev/$(disk $drive)" ] && break || sleep 0.1; done
    mkdir -p /mnt/$drive; mount -t ext4 /dev/$(disk $drive) /mnt/$drive
done
export TIDELOG_CLUSTER=127.0.0.1:7201
tidelog config init /tmp --host guest --id 1 --nodes 127.0.0.1:7101 --data-dir /mnt/a/n,/mnt/b/n,/mnt/c/n,/mnt/d/n --profile laptop \
    --set replication.heartbeat=500ms --set replication.election_timeout=5s
for id in 1 2 3 4; do
    [ $id = 1 ] && join= || join="--join 127.0.0.1:7101"
    tidelog init --config /tmp/$id.toml $join
    tidelog serve --config /tmp/$id.toml >/tmp/$id.log 2>&1 </dev/null &
    echo $! >/tmp/$id.pid
done
until [ "$(grep -l event /tmp/?.log | wc -l)" = 4 ]; do sleep 1; done
for id in 2 3 4; do tidelog node add $id --address 127.0.0.1:7${id}01 --timeout 3min --cluster 127.0.0.1:7101; done
tidelog log create load --partitions 4 --replicas 1
append() { for partition in 0 1 2 3; do yes $(seq -s . 300) | head -n 4000 | tidelog append load --partition $partition --timeout $1 >/dev/null; done; }
# The buffers are the memory that the load adds. Other threads of the process, such as the admin port's, are not pinned.
pages() { grep -v file= /proc/$(cat /tmp/$1.pid)/numa_maps | grep -o " N$2=[0-9]*" | awk -F= '{ n += $2 } END { print n + 0 }'; }
for id in 1 2 3 4; do echo "$(pages $id 0) $(pages $id 1)" >/tmp/$id.before; done
append 1min
id=0
for drive in a b c d; do
    id=$((id + 1)) pid=$(cat /tmp/$id.pid)
    shard=$(dirname "$(grep -l shard /proc/$pid/task/*/comm | head -n 1)")
    cores=$(awk '/Cpus_allowed_list/ { print $2 }' $shard/status)
    report "node $id $(cat /sys/block/$(disk $drive)/device/device/numa_node) $cores $(cat /tmp/$id.before) $(pages $id 0) $(pages $id 1)"
done
echo 1 >/sys/block/$(disk c)/device/device/remove
for _ in $(seq 30); do kill -0 $(cat /tmp/3.pid) && append 5s || break; done
for id in 1 2 3 4; do
    wget -q -O /dev/null http://127.0.0.1:7${id}80/readyz && ready=yes || ready=no
    report "ready $id $ready"
done
tail -n 5 /tmp/?.log
poweroff -f
GUEST

# A PCI bridge for each NUMA node. Cores 0 and 1 are on node 0, and 2 and 3 on node 1. The drives alternate.
devices=()
for node in 0 1; do
    devices+=(-object "memory-backend-ram,id=memory$node,size=1G" -numa "node,nodeid=$node,cpus=$((2 * node))-$((2 * node + 1)),memdev=memory$node"
        -device "pxb-pcie,id=bridge$node,bus=pcie.0,bus_nr=$((64 + 64 * node)),numa_node=$node")
done
slot=0
for drive in a b c d; do
    truncate -s 2G "$work/$drive.img"
    mkfs.ext4 -q -b 4096 -E lazy_journal_init=1 -O ^uninit_bg -N 4096 "$work/$drive.img"
    slot=$((slot + 1))
    devices+=(-device "pcie-root-port,id=port$drive,bus=bridge$((slot % 2)),chassis=$slot"
        -drive "file=$work/$drive.img,if=none,format=raw,id=$drive,cache=unsafe" -device "nvme,bus=port$drive,serial=$drive,drive=$drive")
done
run_guest "" -machine q35 -smp 4,sockets=2,cores=2 "${devices[@]}"

python3 - "$work/results" <<'CHECK' || { cat "$work/console"; fail 1 "a check failed. The guest's output is above."; }
import sys
lines = [line.split() for line in open(sys.argv[1])]
nodes = [list(map(int, words[1:])) for words in lines if words[0] == 'node']
local = []
for id, numa, core, *pages in nodes:
    added = [after - before for before, after in zip(pages[:2], pages[2:])]
    print(f'node {id}: drive on NUMA node {numa}, shard on core {core}, {added[numa]} of {sum(added)} new pages are local')
    local.append(core // 2 == numa and added[numa] >= 0.9 * sum(added) > 0)
assert all(local)
assert sorted(core for _, _, core, *_ in nodes) == [0, 1, 2, 3]
ready = [words[2] for words in lines if words[0] == 'ready']
assert ready == ['yes', 'yes', 'no', 'yes'], ready
CHECK
echo "shards and buffers are local, and the unplugged drive has stopped one node"
