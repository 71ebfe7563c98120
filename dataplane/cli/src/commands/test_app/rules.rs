//! The rules of `docs/reference/push-protocol.md`. Each one uses new streams, so that they fail
//! separately.

use futures::future::LocalBoxFuture;

use super::probe::{CheckResult, Probe};
use super::setup::Requirement::{self, CountCommand, SecondTarget};
use super::setup::Setup;
use super::{deletions, faults, races, sequences};

pub(super) struct Rule {
    pub(super) name: &'static str,
    pub(super) fix: &'static str,
    pub(super) needs: &'static [Requirement],
    pub(super) check: for<'a> fn(&'a mut Probe, &'a Setup) -> LocalBoxFuture<'a, CheckResult>,
}

const COMPARE: &str = "On PostgreSQL, apply the records only if `pyramid_begin` returns true. \
                       Elsewhere, unless the stored position equals `base`, change nothing and \
                       return the stored position. Do not compare with < or >.";

/// This rule also fails, and ends the test, if an instance dies during another one.
pub(super) const SURVIVAL: Rule = Rule {
    name: "Every instance keeps running",
    fix: "See the log of that process. The database closes the connection of a push that has timed \
          out, and the driver must survive that. With node-postgres, add an `error` listener to \
          each client, and not only to the pool.",
    needs: &[],
    check: |probe, _| Box::pin(faults::survival(probe)),
};

/// One mistake can violate several rules, so the rule that names its fix comes first.
pub(super) const RULES: &[Rule] = &[
    Rule {
        name: "The first push stores a position, once",
        fix: "On PostgreSQL, call `pyramid_begin` and `pyramid_finish` in one transaction, commit, \
              and return the text of `pyramid_finish`. Elsewhere, without `base`, store `next` only \
              if the cursor has no position yet. With `base` and no stored position, return that \
              there is none. After an error, read the first one in the application's log.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::first_push(probe)),
    },
    Rule {
        name: "Each stream has its own position",
        fix: "Use the push's `cursor` as the key of the position.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::two_streams(probe)),
    },
    Rule {
        name: "Each subscription has its own position",
        fix: "Use the push's `cursor` as the key of the position, and not its `stream`.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::two_subscriptions(probe)),
    },
    Rule {
        name: "Records are accepted",
        fix: "Apply every record in the transaction that stores the position. Return the text of \
              `pyramid_finish`, or without PostgreSQL, `next`. If an id must be unique, put {i} into the samples.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::records(probe)),
    },
    Rule {
        name: "A repeated push has no effect",
        fix: COMPARE,
        needs: &[],
        check: |probe, _| Box::pin(sequences::refused(probe, "the same offsets again", 0, 4)),
    },
    Rule {
        name: "An overlapping push has no effect",
        fix: COMPARE,
        needs: &[],
        check: |probe, _| {
            Box::pin(sequences::refused(
                probe,
                "offsets 2 to 5 after 0 to 3",
                2,
                4,
            ))
        },
    },
    Rule {
        name: "A stale push or a gap has no effect",
        fix: COMPARE,
        needs: &[],
        check: |probe, _| Box::pin(sequences::stale_and_gap(probe)),
    },
    Rule {
        name: "Two instances share their positions",
        fix: "Give both instances the same database, and read the position from it in every push.",
        needs: &[SecondTarget],
        check: |probe, setup| {
            Box::pin(sequences::two_instances(
                probe,
                setup.second_target.is_some(),
            ))
        },
    },
    Rule {
        name: "Another epoch or stream id is another position",
        fix: "Store and compare the whole position, not only the offset.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::epoch(probe)),
    },
    Rule {
        name: "A skip moves the position without records",
        fix: "Store `positions` even if the push has no records.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::skip(probe)),
    },
    Rule {
        name: "Large offsets are exact",
        fix: "Use 64-bit integers for offsets, or text for the position.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::large_offsets(probe)),
    },
    Rule {
        name: "Each shard has its own position",
        fix: "Use the push's `cursor` as the key of the position, and not its `stream`.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::unknown_shard(probe)),
    },
    Rule {
        name: "Cursors are case-sensitive",
        fix: "Give the column of the cursor a binary collation. `pyramid sql` prints the table.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::case(probe)),
    },
    Rule {
        name: "The longest cursor fits",
        fix: "Allow 775 bytes in the column of the cursor. `pyramid sql` prints the table.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::long_cursors(probe)),
    },
    Rule {
        name: "A split stores a position for each shard",
        fix: "Store every entry of `positions`, replacing any stored one, and return `next`.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::splits(probe)),
    },
    Rule {
        name: "A split marker accepts nothing",
        fix: "Store the entry of `positions` for the push's own cursor like any other, and do not \
              store `next` after it.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::marker(probe)),
    },
    Rule {
        name: "Records can have keys and gaps",
        fix: "Allow the field `key`, and gaps between offsets. Do not compute the position from \
              the number of records.",
        needs: &[],
        check: |probe, _| Box::pin(sequences::gaps(probe)),
    },
    Rule {
        name: "A request from a web page has no effect",
        fix: "On PostgreSQL, take the ticket only from the header `Pyramid-Ticket`. Elsewhere, \
              return 403 if the request has the header `Origin`. Browsers send it with every POST, \
              and the pusher never does.",
        needs: &[],
        check: |probe, setup| Box::pin(sequences::web_page(probe, &setup.target)),
    },
    Rule {
        name: "Concurrent pushes do not disturb each other",
        fix: "Give each push a connection of its own, from a pool, and do not use one global \
              connection. PostgreSQL ends a session in which two pushes share a transaction.",
        needs: &[],
        check: |probe, _| Box::pin(races::concurrent_queries(probe)),
    },
    Rule {
        name: "A push stays on one connection",
        fix: "Take a connection of its own for each push, and run all statements there, from BEGIN \
              to COMMIT. With node-postgres, use `pool.connect()`, and not `pool.query`.",
        needs: &[],
        check: |probe, _| Box::pin(races::exhausted_pool(probe)),
    },
    Rule {
        name: "Records and positions are committed together",
        fix: "Turn autocommit off. Write the positions and the records in one transaction on one \
              connection, and commit it before you respond.",
        needs: &[CountCommand],
        check: |probe, setup| Box::pin(faults::atomicity(probe, setup)),
    },
    Rule {
        name: "A bad record is refused, and its push has no effect",
        fix: "Reject a record that you cannot apply, or fail its push, and do not leave it out. \
              Check calls that return false instead of raising an error, such as `save` in Rails. \
              If you store bad records in a table of their own, let --count-command count them. \
              Roll back the transaction before you reject a record or return an error.",
        needs: &[CountCommand],
        check: |probe, setup| Box::pin(faults::rejection(probe, setup)),
    },
    Rule {
        name: "A duplicate record is committed or refused",
        fix: "Do not catch a database error, or roll back, and then continue: the position is lost. \
              Use ON CONFLICT or a savepoint, or reject the record. On PostgreSQL, run `SELECT \
              pyramid_finish()` last, which fails after such an error.",
        needs: &[],
        check: |probe, setup| Box::pin(faults::duplicate(probe, setup)),
    },
    Rule {
        name: "Of concurrent pushes, only one takes effect",
        fix: "Lock the position in the database until the commit, as `pyramid sql` shows. Neither \
              a plain SELECT nor a lock in your process stops another instance.",
        needs: &[SecondTarget],
        check: |probe, _| Box::pin(races::same_base(probe)),
    },
    Rule {
        name: "A first position is never replaced",
        fix: "Insert the row unless it exists, and only then lock and compare it, as `pyramid \
              sql` shows. SELECT … FOR UPDATE locks nothing while there is no row.",
        needs: &[SecondTarget],
        check: |probe, _| Box::pin(races::first_pushes(probe)),
    },
    Rule {
        name: "Parallel shards keep their positions",
        fix: "Give each push its own connection and transaction, and each cursor its own row.",
        needs: &[SecondTarget],
        check: |probe, _| Box::pin(races::shard_positions(probe)),
    },
    Rule {
        name: "Parallel shards lose no update",
        fix: "Change a row that several keys share in one statement, such as SET n = n + 1, or \
              read it with FOR UPDATE. If each row belongs to one key, put {i} into that field of \
              the samples instead.",
        needs: &[CountCommand, SecondTarget],
        check: |probe, _| Box::pin(races::shard_updates(probe)),
    },
    Rule {
        name: "A cancelled push takes effect once or not at all",
        fix: "Write the records on the connection that has locked the position, in the same \
              transaction. Roll it back after any error.",
        needs: &[CountCommand],
        check: |probe, _| Box::pin(faults::cancellations(probe)),
    },
    Rule {
        name: "The position survives a restart",
        fix: "Keep the position in the database, and commit before you respond.",
        needs: &[],
        check: |probe, setup| Box::pin(faults::restart(probe, setup.restart.as_deref())),
    },
    // These come last, because an application may ignore later records of a deleted key.
    Rule {
        name: "Deletion events are accepted",
        fix: "A record with a key and an empty value deletes that key. Check for it before you parse \
              the value, and accept it also if you have no data for the key.",
        needs: &[],
        check: |probe, _| Box::pin(deletions::accepted(probe)),
    },
    Rule {
        name: "A deletion has no effect out of order, on other keys, or when refused",
        fix: "Apply deletion events in the order of the records, and in the transaction that stores \
              the position. Delete only the data of the event's key, and continue with the next \
              record. If you write a push with one statement, drop a key's earlier records from it \
              at the key's deletion, and keep its later ones.",
        needs: &[CountCommand],
        check: |probe, setup| Box::pin(deletions::effects(probe, setup)),
    },
    SURVIVAL,
];
