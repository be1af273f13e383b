#!/bin/bash
# Validates `bench compare` on this machine: compares a build with itself, and with itself under an injected slowdown of 10 %.
#
#   compare-trials.sh TIDELOG DIR OUT [SAME] [SLOWED]
#
# SAME (20) and SLOWED (5) are the numbers of comparisons, each of PAIRS pairs of rounds. OUT gets their results. The script
# fails if more than one in 20 of the first kind finds a difference, or more than one in five of the second finds none.
# It needs jq and python3.
set -euo pipefail
[ $# -ge 3 ] || { sed -n '2,8s/^# \?//p' "$0"; exit 2; }
export TIDELOG=$1
dir=$2 out=$3 same=${4:-20} slowed=${5:-5}
mkdir -p "$dir" "$out"

# The slowdown is real, and has a known size: the process is stopped for 5 ms out of every 50.
cat > "$out/slowed" << 'END'
#!/usr/bin/env -S python3 -S
import os, signal, sys, time
child = os.posix_spawnp(os.environ['TIDELOG'], sys.argv, os.environ)
signal.signal(signal.SIGTERM, lambda *_: os.kill(child, signal.SIGTERM))
signal.signal(signal.SIGINT, signal.SIG_IGN)
while not (ended := os.waitpid(child, os.WNOHANG))[0]:
    time.sleep(0.045)
    os.kill(child, signal.SIGSTOP)
    time.sleep(0.005)
    os.kill(child, signal.SIGCONT)
sys.exit(os.waitstatus_to_exitcode(ended[1]))
END
chmod +x "$out/slowed"

# Small segments shorten the start of each round.
trials() { # name, number, B
  for _ in $(seq "$2"); do
    "$TIDELOG" bench compare default "$3" --pairs "${PAIRS:-40}" --output json -- append --dir "$dir" --closed 4 \
      --seconds "${ROUND:-0.1}" --warmup 0.02 --set wal.segment_size=16MiB 2> "$out/progress" || { cat "$out/progress" >&2; exit 1; }
  done | tee "$out/$1.jsonl" | jq -r --arg name "$1" '.outcome as $all | .loads[0].metrics[0]
    | [.ratio, .ratio_low, .ratio_high] | map(. * 1000 | round / 1000) | "\($name): \($all); rate \(.[0]) (\(.[1]) to \(.[2]))"'
}
trials same "$same" default
trials slowed "$slowed" "program:$out/slowed"
alarms=$(jq -s 'map(select(.outcome != "no_difference")) | length' "$out/same.jsonl")
found=$(jq -s 'map(select(.loads[0].metrics[0].outcome == "worse")) | length' "$out/slowed.jsonl")
echo "False alarms: $alarms of $same. The lower rate was found in $found of $slowed."
[ $((alarms * 20)) -le "$same" ] && [ $((found * 5)) -ge $((slowed * 4)) ]
