-- The table of the positions. All that the guards remember is in this table, because a handler's role
-- may have no privilege on another one, and because a restore or a reset must take it along.
--
-- | name                      | position               | The row is                                          |
-- | SUBSCRIPTION:STREAM       | STREAM_ID:EPOCH:OFFSET | the position of a whole stream, or a split marker   |
-- | SUBSCRIPTION:STREAM#5/32  | STREAM_ID:EPOCH:OFFSET | the position of a shard                             |
-- | either of these           | renamed                | what pyramid_rename leaves under the old name       |
-- | SUBSCRIPTION:STREAM#start | STREAM_ID:EPOCH:OFFSET | what a replay leaves, until the next first push     |
-- | SUBSCRIPTION:STREAM#start | new                    | what pyramid_start leaves, until the next first push |
-- | SUBSCRIPTION:#start       | new                    | what pyramid_start leaves for a whole subscription  |

-- Upgrades the table from revision 1. New pushes wait behind the requested lock, and open ones must end
-- before it is granted. So each attempt waits longer, until the time suffices for the slowest handler.
DECLARE
    attempts_max CONSTANT integer := 12;
    lock_timeout CONSTANT text := current_setting('lock_timeout');
BEGIN
    FOR attempt IN 1..attempts_max LOOP
        EXIT WHEN to_regclass('@schema@.pyramid_positions') IS NULL OR 3 = (
            SELECT count(*) FROM pg_attribute
            WHERE attrelid = to_regclass('@schema@.pyramid_positions') AND attname IN ('handler', 'start', 'former_names')
        );
        BEGIN
            PERFORM set_config('lock_timeout', (attempt * 500)::text, true);
            ALTER TABLE @schema@.pyramid_positions
                ADD IF NOT EXISTS handler text, ADD IF NOT EXISTS start text, ADD IF NOT EXISTS former_names text[];
            PERFORM set_config('lock_timeout', lock_timeout, true);
        EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
            IF attempt = attempts_max THEN
                RAISE lock_not_available USING MESSAGE =
                    'Pyramid''s SQL was not upgraded, because a dump or a long transaction is using pyramid_positions. '
                    || 'Nothing has changed. Apply this file again when that has ended, or pause a slow subscription first';
            END IF;
            PERFORM pg_sleep(1);
        END;
    END LOOP;
END;

PERFORM @schema@.pyramid_create_table('pyramid_positions', $table$(
    name text COLLATE "C" PRIMARY KEY,  -- The cursor of a push.
    position text NOT NULL,             -- STREAM_ID:EPOCH:OFFSET
    handler text,                       -- Identifies the handler that has applied the records.
    start text,                         -- The first position of a whole stream, or 'unknown' after pyramid_replay.
    former_names text[]                 -- The names of a whole stream's row before pyramid_rename.
)$table$);
