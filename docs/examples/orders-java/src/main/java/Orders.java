import dev.pyramid.v1.Accepted;
import dev.pyramid.v1.ConsumerGrpc;
import dev.pyramid.v1.Position;
import dev.pyramid.v1.PushRequest;
import dev.pyramid.v1.PushResponse;
import dev.pyramid.v1.WrongOffset;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.net.InetSocketAddress;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.concurrent.TimeUnit;
import org.sqlite.SQLiteConfig;

/** Copies a stream into a SQLite table, each record exactly once and in order. */
public final class Orders extends ConsumerGrpc.ConsumerImplBase {
  private static final String ORDERS =
      """
      CREATE TABLE IF NOT EXISTS orders (
        stream TEXT NOT NULL,
        offset INTEGER NOT NULL,
        body BLOB NOT NULL,
        PRIMARY KEY (stream, offset)
      ) STRICT""";
  private static final String POSITIONS =
      """
      CREATE TABLE IF NOT EXISTS positions (
        cursor TEXT PRIMARY KEY,
        stream_id INTEGER NOT NULL,
        epoch INTEGER NOT NULL,
        offset INTEGER NOT NULL
      ) STRICT""";

  private final Connection database;

  private Orders(Connection database) {
    this.database = database;
  }

  @Override
  public void push(PushRequest push, StreamObserver<PushResponse> responses) {
    PushResponse response;
    try {
      response = store(push);
    } catch (SQLException error) {
      // The pusher will retry.
      responses.onError(Status.INTERNAL.withDescription(error.getMessage()).asException());
      return;
    }
    responses.onNext(response);
    responses.onCompleted();
  }

  /** Stores the records and the new positions in one transaction, one push at a time. */
  private synchronized PushResponse store(PushRequest push) throws SQLException {
    run("BEGIN IMMEDIATE");
    try {
      var response = apply(push);
      run("COMMIT");
      return response;
    } catch (SQLException | RuntimeException error) {
      try {
        run("ROLLBACK");
      } catch (SQLException rollbackError) {
        // If the disk is full, SQLite has already rolled back.
        error.addSuppressed(rollbackError);
      }
      throw error;
    }
  }

  private void run(String command) throws SQLException {
    try (var statement = database.createStatement()) {
      statement.execute(command);
    }
  }

  private PushResponse apply(PushRequest push) throws SQLException {
    var stored = stored(push.getCursor());
    if (stored.hasStored() != push.hasBase() || !stored.getStored().equals(push.getBase())) {
      return PushResponse.newBuilder().setWrongOffset(stored).build();
    }
    try (var insert = database.prepareStatement("INSERT INTO orders VALUES (?, ?, ?)")) {
      for (var batch : push.getBatchesList()) {
        long offset = batch.getBaseOffset();
        for (var record : batch.getRecordsList()) {
          insert.setString(1, push.getStream());
          insert.setLong(2, offset++);
          insert.setBytes(3, record.getValue().toByteArray());
          insert.executeUpdate();
        }
      }
    }
    try (var store = database.prepareStatement("REPLACE INTO positions VALUES (?, ?, ?, ?)")) {
      for (var position : push.getPositionsMap().entrySet()) {
        store.setString(1, position.getKey());
        store.setLong(2, position.getValue().getStreamId());
        store.setInt(3, position.getValue().getEpoch());
        store.setLong(4, position.getValue().getOffset());
        store.executeUpdate();
      }
    }
    return PushResponse.newBuilder()
        .setAccepted(Accepted.newBuilder().setNext(push.getNext()))
        .build();
  }

  /** Returns a WrongOffset with the stored position, or an empty one if there is none. */
  private WrongOffset stored(String cursor) throws SQLException {
    var query = "SELECT stream_id, epoch, offset FROM positions WHERE cursor = ?";
    try (var select = database.prepareStatement(query)) {
      select.setString(1, cursor);
      var row = select.executeQuery();
      if (!row.next()) {
        return WrongOffset.getDefaultInstance();
      }
      var position =
          Position.newBuilder()
              .setStreamId(row.getLong(1))
              .setEpoch(row.getInt(2))
              .setOffset(row.getLong(3));
      return WrongOffset.newBuilder().setStored(position).build();
    }
  }

  /** The arguments are the port to listen on and the database file. */
  public static void main(String[] args) throws Exception {
    int port = args.length > 0 ? Integer.parseInt(args[0]) : 50051;
    String file = args.length > 1 ? args[1] : "orders.db";

    var config = new SQLiteConfig();
    config.setJournalMode(SQLiteConfig.JournalMode.WAL);
    config.setSynchronous(SQLiteConfig.SynchronousMode.FULL);
    var database = DriverManager.getConnection("jdbc:sqlite:" + file, config.toProperties());
    try (var statement = database.createStatement()) {
      statement.execute(ORDERS);
      statement.execute(POSITIONS);
    }

    var address = new InetSocketAddress("127.0.0.1", port);
    var server =
        NettyServerBuilder.forAddress(address).addService(new Orders(database)).build().start();
    System.out.println("listening on 127.0.0.1:" + port);
    Runtime.getRuntime()
        .addShutdownHook(
            new Thread(
                () -> {
                  // Let in-flight pushes finish before exiting.
                  server.shutdown();
                  try {
                    server.awaitTermination(10, TimeUnit.SECONDS);
                  } catch (InterruptedException error) {
                    Thread.currentThread().interrupt();
                  }
                }));
    server.awaitTermination();
  }
}
