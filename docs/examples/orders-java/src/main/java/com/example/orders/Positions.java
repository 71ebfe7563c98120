package com.example.orders;

import dev.pyramid.v1.Position;
import dev.pyramid.v1.PushRequest;
import dev.pyramid.v1.WrongOffset;
import java.sql.Connection;
import java.util.Optional;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Component;

/** Calls the functions of {@code pyramid sql postgresql}. It is the same in every service. */
@Component
class Positions {
  private static final String ADVANCE =
      "SELECT matched, stored FROM pyramid_advance(?, ?, jsonb_object(?::text[], ?::text[]))";

  private record Comparison(boolean matched, String stored) {}

  private final JdbcTemplate jdbc;

  Positions(JdbcTemplate jdbc) {
    this.jdbc = jdbc;
  }

  /**
   * Locks the position of the push's cursor, and stores the new positions if it matches the base.
   * Otherwise, returns the response with the stored position. It fails outside a transaction.
   */
  Optional<WrongOffset> advance(PushRequest push) {
    limitTransaction(push.getTimeoutMs());
    var positions = push.getPositionsMap().entrySet();
    var comparison =
        jdbc.queryForObject(
            ADVANCE,
            (row, number) -> new Comparison(row.getBoolean("matched"), row.getString("stored")),
            push.getCursor(),
            push.hasBase() ? format(push.getBase()) : null,
            positions.stream().map(entry -> entry.getKey()).toArray(String[]::new),
            positions.stream().map(entry -> format(entry.getValue())).toArray(String[]::new));
    if (comparison.matched()) {
      return Optional.empty();
    }
    var mismatch = WrongOffset.newBuilder();
    if (comparison.stored() != null) {
      mismatch.setStored(parse(comparison.stored()));
    }
    return Optional.of(mismatch.build());
  }

  /** Declares that all records are applied. Without it, the database refuses the commit. */
  void finish() {
    jdbc.queryForList("SELECT pyramid_finish()");
  }

  private void limitTransaction(int timeoutMs) {
    // This frees the connection if the database stops responding. The pool resets it afterwards.
    jdbc.execute(
        (Connection connection) -> {
          connection.setNetworkTimeout(Runnable::run, timeoutMs);
          return null;
        });
    jdbc.queryForList("SELECT pyramid_begin(?)", timeoutMs);
  }

  private static String format(Position position) {
    return position.getStreamId() + ":" + position.getEpoch() + ":" + position.getOffset();
  }

  private static Position parse(String text) {
    var fields = text.split(":");
    return Position.newBuilder()
        .setStreamId(Long.parseLong(fields[0]))
        .setEpoch(Long.parseLong(fields[1]))
        .setOffset(Long.parseLong(fields[2]))
        .build();
  }
}
