package main

import (
	"crypto/rand"
	"math"
	"sync/atomic"
	"time"
)

const (
	// The latency histogram has logarithmic buckets, each 1% wider than the one before.
	bucketsPerE = 100
	buckets     = 30 * bucketsPerE
	randomBytes = 4 << 20
)

// random has the payloads. Twice randomBytes leaves room for a batch that begins at any offset below randomBytes.
var random = func() []byte {
	bytes := make([]byte, 2*randomBytes)
	rand.Read(bytes)
	return bytes
}()

// An instant is the time since the start of a run.
type instant = time.Duration

// A meter counts the records that are acknowledged within the measured window. The window begins when the warm-up
// time has passed and as many records have been acknowledged as are in flight. ../jvm/Load.java does the same.
type meter struct {
	origin          time.Time
	warmup, length  time.Duration
	warmupRecords   atomic.Int64 // records that must still be acknowledged before the window begins
	begin           atomic.Int64 // the instant at which the window begins, or 0 during the warm-up
	payloadPosition atomic.Int64
	histogram       [buckets]atomic.Int64
}

func newMeter(load request) *meter {
	m := &meter{origin: time.Now(), warmup: time.Duration(load.Warmup * 1e9), length: time.Duration(load.Seconds * 1e9)}
	m.warmupRecords.Store(int64(load.InFlight))
	return m
}

func (m *meter) now() instant {
	return time.Since(m.origin)
}

// payload returns incompressible bytes, without copying them.
func (m *meter) payload(size int) []byte {
	offset := m.payloadPosition.Add(int64(size)) % randomBytes
	return random[offset:][:size:size]
}

// acknowledge counts a record that has just been acknowledged, and reports whether the run continues.
func (m *meter) acknowledge(sentAt instant) bool {
	begin := instant(m.begin.Load())
	now := m.now()
	if begin == 0 {
		if m.warmupRecords.Add(-1) <= 0 && now >= m.warmup {
			m.begin.CompareAndSwap(0, int64(now))
		}
		return true
	}
	if now >= begin+m.length {
		return false
	}
	m.histogram[int(math.Log1p(float64(now-sentAt))*bucketsPerE)].Add(1)
	return true
}

// result returns the measurements, with the field names of a round of `tidelog bench`.
func (m *meter) result() map[string]any {
	var records int64
	for bucket := range m.histogram {
		records += m.histogram[bucket].Load()
	}
	quantileMicros := func(fraction float64) float64 {
		bucket := 0
		for seen := m.histogram[0].Load(); float64(seen) < fraction*float64(records); seen += m.histogram[bucket].Load() {
			bucket++
		}
		return math.Expm1((float64(bucket)+0.5)/bucketsPerE) / 1e3
	}
	return map[string]any{
		"started_ms": m.origin.Add(instant(m.begin.Load())).UnixMilli(),
		"seconds":    m.length.Seconds(),
		"records":    records,
		"latency_us": map[string]float64{"p50": quantileMicros(0.5), "p99": quantileMicros(0.99)},
	}
}
