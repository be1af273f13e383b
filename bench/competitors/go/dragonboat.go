package main

import (
	"fmt"
	"io"
	"log"
	"runtime"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	"github.com/lni/dragonboat/v4/logger"
	"github.com/lni/dragonboat/v4/plugin/tan"
	"github.com/lni/dragonboat/v4/statemachine"
)

const (
	leaderReplica   = 1
	proposalTimeout = time.Minute
)

// discard is a state machine that does nothing, so that only the replicated log is measured.
type discard struct{}

func (discard) Update(entry statemachine.Entry) (statemachine.Result, error) {
	return statemachine.Result{Value: entry.Index}, nil
}
func (discard) Lookup(any) (any, error) { return nil, nil }
func (discard) SaveSnapshot(io.Writer, statemachine.ISnapshotFileCollection, <-chan struct{}) error {
	return nil
}
func (discard) RecoverFromSnapshot(io.Reader, []statemachine.SnapshotFile, <-chan struct{}) error {
	return nil
}
func (discard) Close() error { return nil }

// startDragonboat starts one of three NodeHosts, with a shard for each log. dragonboat is a library without a client
// protocol, so the leader's process generates the load. Followers get no requests, and their writer is nil.
func startDragonboat(addresses []string, logs int, replica uint64, store string) writer {
	for _, name := range []string{"config", "dragonboat", "logdb", "raft", "raftpb", "rsm", "tan", "transport"} {
		logger.GetLogger(name).SetLevel(logger.ERROR)
	}
	host := must(dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir:    fmt.Sprint("dragonboat-", replica),
		RaftAddress:    addresses[replica-1],
		RTTMillisecond: 200,
		Expert:         expertConfig(logs, store),
	}))
	// Many shards send their heartbeats less often, to save CPU time. Only one replica has a short election timeout,
	// so that replica leads all shards.
	heartbeat, election := uint64(1+logs/250), uint64(10_000)
	if replica == leaderReplica {
		election = 2*heartbeat + 1
	}
	members := map[uint64]string{1: addresses[0], 2: addresses[1], 3: addresses[2]}
	newStateMachine := func(uint64, uint64) statemachine.IStateMachine { return discard{} }
	for shard := uint64(1); shard <= uint64(logs); shard++ {
		settings := config.Config{ReplicaID: replica, ShardID: shard, ElectionRTT: election, HeartbeatRTT: heartbeat}
		check(host.StartReplica(members, false, newStateMachine, settings))
	}
	if replica != leaderReplica {
		return nil
	}
	for shard := uint64(1); shard <= uint64(logs); {
		if leader, _, _, _ := host.GetLeaderID(shard); leader == leaderReplica {
			shard++
		} else {
			time.Sleep(20 * time.Millisecond)
		}
	}
	return func(logIndex, window int, load request, meter *meter) {
		shard := uint64(logIndex + 1)
		node, session := must(host.GetNodeUser(shard)), host.GetNoOPSession(shard)
		propose := func() *dragonboat.RequestState {
			return must(node.Propose(session, meter.payload(load.Payload), proposalTimeout))
		}
		pipeline(meter, window, propose, func(proposal *dragonboat.RequestState) {
			if result := <-proposal.ResultC(); !result.Completed() {
				log.Fatalf("a proposal to shard %d was not committed: %+v", shard, result)
			}
			proposal.Release()
		})
	}
}

// expertConfig sets the log store and the number of workers. Pebble shares one fsync among all shards of a worker, so
// one worker per core, instead of the default of 16, makes those groups larger.
func expertConfig(logs int, store string) config.ExpertConfig {
	expert, workers := config.GetDefaultExpertConfig(), uint64(min(logs, runtime.NumCPU(), 16))
	expert.Engine.ExecShards, expert.Engine.ApplyShards, expert.LogDB.Shards = workers, workers, workers
	if store == "tan" {
		// Tan allocates 16 buffers of KVWriteBufferSize.
		expert.LogDBFactory, expert.LogDB.KVWriteBufferSize = tan.Factory, 16<<20
	}
	return expert
}
