import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Map;
import java.util.Random;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicLongArray;
import java.util.concurrent.locks.LockSupport;
import java.util.function.IntFunction;

/**
 * The common part of the load generators for BookKeeper and Kafka, which ../clusters.py starts.
 *
 * <p>A generator prints "ready", and then answers each line of JSON on standard input with one line, so that all runs
 * share a warm JVM. Any error ends the process, so no result includes failed records.
 */
abstract class Load {
    private static final int RANDOM_BYTES = 4 << 20;
    /** The payloads. The second half leaves room for a batch that begins anywhere in the first. */
    static final byte[] RANDOM = new byte[2 * RANDOM_BYTES];

    static {
        new Random().nextBytes(RANDOM);
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
    }

    /** Creates the logs, and waits until they accept records. Logs for {@code training} are never measured. */
    abstract void createLogs(int count, boolean training) throws Exception;

    abstract void deleteLogs() throws Exception;

    /** Runs the request's load with {@link Meter#drive}. */
    abstract void run(JsonNode request, Meter meter) throws Exception;

    final void serve() throws Exception {
        var json = new ObjectMapper();
        var input = new BufferedReader(new InputStreamReader(System.in));
        System.out.println("ready");
        for (String line; (line = input.readLine()) != null;) {
            JsonNode request = json.readTree(line);
            Map<String, ?> result = Map.of();
            if (request.has("create_logs")) {
                createLogs(request.get("create_logs").asInt(), request.get("training").asBoolean());
            } else if (request.has("delete_logs")) {
                deleteLogs();
            } else {
                var meter = new Meter(request);
                run(request, meter);
                result = meter.result();
            }
            System.out.println(json.writeValueAsString(result));
        }
        Runtime.getRuntime().halt(0);
    }

    /** Divides {@code total} into {@code parts} that differ by at most one, and returns the part at {@code index}. */
    static int share(int total, int parts, int index) {
        return (total + parts - 1 - index) / parts;
    }

    static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    /** A record in flight. In a closed loop its acknowledgement sends the next, without a hand-off to another thread. */
    abstract static class Slot {
        private final Meter meter;
        private long dueAt;

        Slot(Meter meter) {
            this.meter = meter;
        }

        /** Sends a range of {@link Load#RANDOM}, and arranges for a call of {@link #acknowledged}. */
        abstract void send(int offset, int length);

        private void start(long dueAt) {
            this.dueAt = dueAt;
            send((int) (meter.payloadPosition.addAndGet(meter.payload) % RANDOM_BYTES), meter.payload);
        }

        final void acknowledged() {
            if (meter.acknowledge(dueAt)) {
                start(meter.now());
            } else {
                meter.finishedSlots.release();
            }
        }
    }

    /**
     * Counts the records that are acknowledged within the measured window. The window begins when the warm-up time has
     * passed and as many records have been acknowledged as are in flight. ../go/meter.go does the same.
     *
     * <p>An open loop counts the records that are due within the window, and their latency begins when they are due.
     */
    static final class Meter {
        /** The latency histogram has logarithmic buckets, each 1% wider than the one before. */
        private static final int BUCKETS_PER_E = 100;

        final int inFlight, payload;
        /** The records per second of an open loop, or 0 for a closed loop. */
        private final double rate;
        private final long originMillis = System.currentTimeMillis(), originNanos = System.nanoTime();
        private final long warmupNanos, lengthNanos;
        /** The time at which the window begins, or 0 during the warm-up. */
        private final AtomicLong begin = new AtomicLong();
        private final AtomicLong warmupRecords = new AtomicLong(), payloadPosition = new AtomicLong();
        private final AtomicLongArray histogram = new AtomicLongArray(30 * BUCKETS_PER_E);
        private final Semaphore finishedSlots = new Semaphore(0);

        Meter(JsonNode request) {
            inFlight = request.get("in_flight").asInt();
            payload = request.get("payload").asInt();
            rate = request.get("rate").asDouble();
            warmupNanos = (long) (request.get("warmup").asDouble() * 1e9);
            lengthNanos = (long) (request.get("seconds").asDouble() * 1e9);
        }

        /** Runs the load on slots that {@code slotOfLog} creates, until the window has ended and none is in flight. */
        void drive(int logs, IntFunction<Slot> slotOfLog) throws InterruptedException {
            int slots = 0;
            if (rate == 0) {
                for (; slots < inFlight; slots++) slotOfLog.apply(slots % logs).start(now());
            } else {
                long start = now();
                begin.set(start + warmupNanos);
                var random = new Random();
                // The gaps are exponential, so the arrivals are a Poisson process.
                for (long dueAt = start; dueAt < begin.get() + lengthNanos; dueAt += (long) (random.nextExponential() * 1e9 / rate)) {
                    while (now() < dueAt) LockSupport.parkNanos(dueAt - now());
                    slotOfLog.apply(slots++ % logs).start(dueAt);
                }
            }
            finishedSlots.acquire(slots);
        }

        private long now() {
            return System.nanoTime() - originNanos;
        }

        /** Counts a record that has just been acknowledged, and returns whether its slot sends another. */
        private boolean acknowledge(long dueAt) {
            long begunAt = begin.get(), now = now();
            if (begunAt == 0) {
                if (warmupRecords.incrementAndGet() >= inFlight && now >= warmupNanos) begin.compareAndSet(0, now);
                return true;
            }
            boolean isCounted = rate == 0 ? now < begunAt + lengthNanos : dueAt >= begunAt;
            if (isCounted) histogram.incrementAndGet((int) (Math.log(1 + now - dueAt) * BUCKETS_PER_E));
            return isCounted && rate == 0;
        }

        /** Returns the measurements, with the field names of a round of {@code tidelog bench}. */
        private Map<String, ?> result() {
            long records = 0;
            for (int bucket = 0; bucket < histogram.length(); bucket++) records += histogram.get(bucket);
            return Map.of(
                "started_ms", originMillis + begin.get() / 1_000_000,
                "seconds", lengthNanos / 1e9,
                "records", records,
                "latency_us", Map.of(
                    "p50", microsAtRank(0.5 * records), "p99", microsAtRank(0.99 * records), "p999", microsAtRank(0.999 * records)));
        }

        private double microsAtRank(double rank) {
            int bucket = 0;
            for (long seen = histogram.get(0); seen < rank; seen += histogram.get(bucket)) bucket++;
            return Math.expm1((bucket + 0.5) / BUCKETS_PER_E) / 1e3;
        }
    }
}
