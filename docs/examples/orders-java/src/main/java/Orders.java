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
import java.sql.PreparedStatement;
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
        stream TEXT PRIMARY KEY,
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

  /** Stores the records and the new position in one transaction, one push at a time. */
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
    if (!move(push)) {
      return PushResponse.newBuilder().setWrongOffset(stored(push.getStream())).build();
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
    return PushResponse.newBuilder()
        .setAccepted(Accepted.newBuilder().setNext(push.getNext()))
        .build();
  }

  /** Advances the stored position to the end of the push, if it matches the push's base. */
  private boolean move(PushRequest push) throws SQLException {
    if (!push.hasBase()) {
      // This is the first push. Start at `next` unless a position is already stored.
      var begin = "INSERT INTO positions VALUES (?, ?, ?, ?) ON CONFLICT DO NOTHING";
      try (var insert = database.prepareStatement(begin)) {
        insert.setString(1, push.getStream());
        set(insert, 2, push.getNext());
        return insert.executeUpdate() > 0;
      }
    }
    var move =
        """
        UPDATE positions SET stream_id = ?, epoch = ?, offset = ?
        WHERE stream = ? AND (stream_id, epoch, offset) = (?, ?, ?)""";
    try (var update = database.prepareStatement(move)) {
      set(update, 1, push.getNext());
      update.setString(4, push.getStream());
      set(update, 5, push.getBase());
      return update.executeUpdate() > 0;
    }
  }

  private static void set(PreparedStatement statement, int first, Position position)
      throws SQLException {
    statement.setLong(first, position.getStreamId());
    statement.setInt(first + 1, position.getEpoch());
    statement.setLong(first + 2, position.getOffset());
  }

  /** Returns a WrongOffset with the stored position, or an empty one if there is none. */
  private WrongOffset stored(String stream) throws SQLException {
    var query = "SELECT stream_id, epoch, offset FROM positions WHERE stream = ?";
    try (var select = database.prepareStatement(query)) {
      select.setString(1, stream);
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
