"""Chaos tests with real nodes. TIDELOG names the binary, and CHAOS_DIR the directory for work files. See tools/test/chaos/README.md."""

import sys

sys.dont_write_bytecode = True
import rig
from backups import backup, backup_reads, pruning
from commands import proxy, replace, tails
from compaction import compacted_gaps, compaction, streams_restore
from consumers import waiting_consumers
from faults import cuts, hang, levels, mix, restarts, selftest, shards, stops, upgrade
from fleet import holds, hosts
from gray import gray
from groups import consumer_protocol
from handshakes import connections
from kafka import clients, kafka, kcat, pipelines, python_example
from logins import logins
from members import members
from migration import migration
from monitoring import monitoring
from storage import storage
from store import remote_wal
from suites import suite
from tiering import tiering, tiering_speed
from timestamps import old_timestamps
from together import together
from trust import trust

WITH_TLS = [selftest, mix, cuts, stops, restarts, upgrade, hang, gray, levels, shards, replace, tails, members, backup, connections]
WITH_CONTROL = [migration, logins, compaction, compacted_gaps, streams_restore, old_timestamps, consumer_protocol]
rig.main(__doc__, [*WITH_TLS, proxy, remote_wal, pruning, backup_reads, tiering, tiering_speed, monitoring, storage, hosts, holds, trust, kafka, kcat, python_example, clients, pipelines, suite, *WITH_CONTROL, waiting_consumers, together], WITH_TLS)
