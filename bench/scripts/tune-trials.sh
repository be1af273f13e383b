#!/bin/bash
# Runs `tidelog tune` on three devices, and checks each profile with `bench compare` in a later run.
#
#   tune-trials.sh TIDELOG DIR OUT [DEVICE:GOAL]...
#
# The devices are `disk` (that of DIR), `xfs` (XFS on a loop device over a file in DIR) and `slow` (ext4 on a loop device whose
# flushes take 2 ms). By default each is tuned for throughput, which takes about four minutes. OUT gets the profiles and
# the results. TUNE_SECONDS and PAIRS set the durations. The script fails if a profile makes a metric of its goal worse.
# It needs root, xfsprogs, e2fsprogs, jq, python3, /dev/fuse, and 4 GiB each of disk and memory.
set -euo pipefail
[ $# -ge 3 ] || { sed -n '2,9s/^# \?//p' "$0"; exit 2; }
# A private namespace hides the mounts from other processes, which would keep the devices busy.
[ -n "${OWN_MOUNTS:-}" ] || OWN_MOUNTS=1 exec unshare --mount "$0" "$@"
tidelog=$1 out=$3
mkdir -p "$2" "$out"
work=$(mktemp -d "$2/trials.XXXXXX")
shift 3
[ $# -gt 0 ] || set -- disk:throughput xfs:throughput slow:throughput

# The kernel closes the files of an io_uring some time after the process has exited.
unmount() {
  for _ in $(seq 100); do
    mountpoint -q "$1" || return 0
    umount "$1" 2> /dev/null || sleep 0.1
  done
  umount "$1"
}
remove_device() {
  unmount "$work/data"
  unmount "$work/fuse"
  rm -rf "$work/data" "$work/fuse" "$work/image"
}
trap 'remove_device; rmdir "$work"' EXIT

mount_loop() { # image, direct I/O (on or off)
  local loop mounted=0
  loop=$(losetup --find --show --direct-io="$2" "$1")
  mount "$loop" "$work/data" || mounted=$?
  losetup --detach "$loop" # takes effect at the unmount
  return $mounted
}
make_device() {
  mkdir "$work/data" "$work/fuse"
  case $1 in
    disk) ;;
    xfs)
      dd if=/dev/zero of="$work/image" bs=4M count=1024 oflag=direct conv=fsync status=none
      mkfs.xfs -q -K "$work/image"
      mount_loop "$work/image" on ;;
    slow)
      # Use a separate session, because after Ctrl-C it must serve until the file system above it is unmounted.
      setsid python3 "$(dirname "$0")/slow_disk.py" "$work/fuse" 4 2 &
      until mountpoint -q "$work/fuse"; do kill -0 $!; sleep 0.1; done
      mkfs.ext4 -q -O has_journal -E nodiscard,lazy_itable_init=0 "$work/fuse/image"
      mount_loop "$work/fuse/image" off ;;
    *) echo "error: $1 is none of disk, xfs and slow" >&2; exit 2 ;;
  esac
}

failed=0
check() { # label, the goal's metrics, the workload's flags...
  local result=$out/$name.$1.json figures=$2
  shift 2
  "$tidelog" bench compare default "$out/$name.toml" --pairs "${PAIRS:-16}" --output json \
    -- append --dir "$work/data" "$@" > "$result"
  jq -r '.loads[0].figures[] | "later run: \(.figure) \(.a | round) -> \(.b | round), ratio \([.ratio, .ratio_low, .ratio_high]
    | map(. * 100 | round / 100) | "\(.[0]) (\(.[1]) to \(.[2]))"), \(.verdict)"' "$result"
  jq -e --arg figures "$figures" 'all(.loads[0].figures[]; (.figure | test($figures) | not) or .verdict != "worse")' \
    "$result" > /dev/null || failed=1
}
for trial in "$@"; do
  name=${trial/:/-} goal=${trial#*:}
  echo "== $trial"
  make_device "${trial%:*}"
  "$tidelog" tune --dir "$work/data" --goal "$goal" --seconds "${TUNE_SECONDS:-180}" --out "$out/$name.toml"
  if grep -q '^\[' "$out/$name.toml"; then
    # The warm-up consumes the spare segments that were prepared at startup.
    [ "$goal" = latency ] || check closed records_per_s --closed 256 --warmup "${WARMUP:-0.6}" --seconds 0.5
    [ "$goal" != latency ] || check open 'p50|p99' --rate 5000 --seconds 0.5
    [ "$goal" != balanced ] || check open 'p50|p99|cpu' --rate 5000 --seconds 0.5
  fi
  remove_device
done
exit $failed
