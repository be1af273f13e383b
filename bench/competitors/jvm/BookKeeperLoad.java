import com.fasterxml.jackson.databind.JsonNode;
import java.io.File;
import java.net.InetSocketAddress;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.apache.bookkeeper.client.AsyncCallback.AddCallback;
import org.apache.bookkeeper.client.BKException;
import org.apache.bookkeeper.client.BookKeeper;
import org.apache.bookkeeper.client.BookKeeperAdmin;
import org.apache.bookkeeper.client.LedgerHandle;
import org.apache.bookkeeper.client.api.DigestType;
import org.apache.bookkeeper.client.api.WriteHandle;
import org.apache.bookkeeper.conf.ClientConfiguration;
import org.apache.bookkeeper.conf.ServerConfiguration;
import org.apache.zookeeper.server.ServerCnxnFactory;
import org.apache.zookeeper.server.ZooKeeperServer;

/**
 * {@code BookKeeperLoad ZOOKEEPER_PORT TIMEOUT_MS} writes to a ledger for each log, with an entry for each record.
 * The process also runs ZooKeeper, which has no part in an append.
 */
final class BookKeeperLoad extends Load {
    private static final int BOOKIES = 3, ACK_QUORUM = 2;

    private final BookKeeper client;
    private volatile List<LedgerHandle> ledgers = List.of();

    public static void main(String[] arguments) throws Exception {
        new BookKeeperLoad(Integer.parseInt(arguments[0]), Integer.parseInt(arguments[1])).serve();
    }

    private BookKeeperLoad(int zooKeeperPort, int timeoutMillis) throws Exception {
        var directory = new File("zookeeper");
        // ZooKeeper limits a session's timeout to 20 ticks.
        var zooKeeper = new ZooKeeperServer(directory, directory, timeoutMillis / 20);
        ServerCnxnFactory.createFactory(new InetSocketAddress("127.0.0.1", zooKeeperPort), 100).startup(zooKeeper);
        String metadata = "zk+hierarchical://127.0.0.1:" + zooKeeperPort + "/ledgers";
        if (!BookKeeperAdmin.initNewCluster(new ServerConfiguration().setMetadataServiceUri(metadata))) {
            throw new IllegalStateException("cannot format the cluster's metadata in ZooKeeper");
        }
        client = new BookKeeper(new ClientConfiguration()
            .setMetadataServiceUri(metadata)
            .setUseV2WireProtocol(true)
            .setThrottleValue(0)
            .setAddEntryTimeout(timeoutMillis / 1000)
            .setZkTimeout(timeoutMillis));
    }

    @Override
    void createLogs(int count, boolean training) throws Exception {
        // The client learns of newly started bookies with a delay.
        while (createLedger().handle((ledger, error) -> error != null).get()) Thread.sleep(200);
        ledgers = createLedgers(count);
    }

    private List<LedgerHandle> createLedgers(int count) {
        var creations = Stream.generate(this::createLedger).limit(count).toList();
        return creations.stream().map(creation -> (LedgerHandle) creation.join()).toList();
    }

    private CompletableFuture<WriteHandle> createLedger() {
        return client.newCreateLedgerOp().withEnsembleSize(BOOKIES).withWriteQuorumSize(BOOKIES)
            .withAckQuorumSize(ACK_QUORUM).withDigestType(DigestType.CRC32C).withPassword(new byte[0]).execute();
    }

    @Override
    void deleteLogs() {
        delete(ledgers);
        ledgers = List.of();
    }

    private void delete(List<LedgerHandle> unused) {
        var deletions = unused.stream().map(ledger -> ledger.closeAsync()
            .thenCompose(closed -> client.newDeleteLedgerOp().withLedgerId(ledger.getId()).execute()));
        deletions.toList().forEach(CompletableFuture::join);
    }

    /** With {@code roll_seconds}, new ledgers replace the old ones that often, which is how Pulsar frees space. */
    @Override
    void run(JsonNode request, Meter meter) throws Exception {
        var roller = Executors.newSingleThreadScheduledExecutor();
        if (request.has("roll_seconds")) {
            long seconds = request.get("roll_seconds").asLong();
            roller.scheduleAtFixedRate(this::roll, seconds, seconds, TimeUnit.SECONDS);
        }
        meter.drive(ledgers.size(), log -> new Entry(meter, log));
        roller.shutdown();
        roller.awaitTermination(1, TimeUnit.HOURS);
    }

    private void roll() {
        try {
            var old = ledgers;
            ledgers = createLedgers(old.size());
            // Closing a ledger would fail the entries that are still in flight.
            do {
                Thread.sleep(500);
            } while (old.stream().anyMatch(ledger -> ledger.getLastAddConfirmed() < ledger.getLastAddPushed()));
            delete(old);
        } catch (Exception error) {
            fail(error);
        }
    }

    private final class Entry extends Slot implements AddCallback {
        private final int log;

        Entry(Meter meter, int log) {
            super(meter);
            this.log = log;
        }

        @Override
        void send(int offset, int length) {
            ledgers.get(log).asyncAddEntry(RANDOM, offset, length, this, null);
        }

        @Override
        public void addComplete(int code, LedgerHandle handle, long entryId, Object context) {
            if (code != BKException.Code.OK) fail(BKException.create(code));
            acknowledged();
        }
    }
}
