-- Version 1 of the additions. Nodes of commit 0d3ef40 refuse a schema above version 2, so later objects have a version of
-- their own. Additions only add, and keep the signatures of functions: a node accepts any version above its own.

CREATE TABLE metasrv.additions (version integer NOT NULL, is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row));
INSERT INTO metasrv.additions VALUES (1);

-- The schema scripts of services that have run, and the tables and indexes that existed afterwards.
CREATE TABLE metasrv.scripts (hash bytea PRIMARY KEY, relations text[] NOT NULL);

-- The serial of each region's last commit. A row belongs to the claim (epoch, owner).
CREATE TABLE metasrv.serials (
    region bigint PRIMARY KEY,
    epoch bigint NOT NULL,
    owner bigint NOT NULL,
    number bigint NOT NULL,
    -- Set by metasrv.reload.
    is_stale boolean NOT NULL,
    keyspace text NOT NULL,
    -- The ranges of a keyspace are disjoint. NULL if another region has displaced the claim.
    start_place bytea,
    end_place bytea,
    -- The previous claim's epoch and last serial. The number is 0 if that serial was stale.
    previous_epoch bigint,
    previous_number bigint
) WITH (fillfactor = 50);
CREATE INDEX serials_by_place ON metasrv.serials (keyspace, start_place);

-- Serializes the changes to a keyspace's ranges with each other and with metasrv.reload. The first number is "meta" in ASCII.
CREATE FUNCTION metasrv.lock_ranges(space_name text) RETURNS void LANGUAGE sql
AS 'SELECT pg_advisory_xact_lock(1835365473, hashtext(space_name))';

-- Returns the number of a claim's serial, negated if it is stale, or 0 if the claim has none.
CREATE FUNCTION metasrv.signed_serial(stored metasrv.serials, claim_epoch bigint, process bigint) RETURNS bigint
LANGUAGE sql IMMUTABLE AS $$
    SELECT CASE WHEN stored.epoch = claim_epoch AND stored.owner = process AND stored.start_place IS NOT NULL
        THEN CASE WHEN stored.is_stale THEN -stored.number ELSE stored.number END ELSE 0 END
$$;

-- A standby or a demoted primary may lag, so reads must not trust it.
CREATE FUNCTION metasrv.require_primary() RETURNS boolean LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF current_setting('transaction_read_only') = 'on' THEN
        RAISE read_only_sql_transaction USING MESSAGE = 'the server is read-only', HINT = 'Connect to the primary';
    END IF;
    RETURN true;
END $$;

-- Sets a claim's serial, and displaces the claims whose ranges overlap. Returns the previous signed serial.
CREATE FUNCTION metasrv.renew_serial(
    region_id bigint, claim_epoch bigint, process bigint, space_name text, new_start bytea, new_end bytea, new_number bigint
) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    stored metasrv.serials;
BEGIN
    PERFORM metasrv.fence(region_id, claim_epoch, process);
    SELECT * INTO stored FROM metasrv.serials
        WHERE (region, keyspace, start_place, end_place) = (region_id, space_name, new_start, new_end) FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        PERFORM metasrv.lock_ranges(space_name);
        SELECT * INTO stored FROM metasrv.serials WHERE region = region_id FOR NO KEY UPDATE;
        IF stored.epoch = claim_epoch AND stored.owner = process AND stored.start_place IS NULL THEN
            RAISE SQLSTATE 'MS001' USING MESSAGE = format('another region has keys of region %s', region_id), DETAIL = claim_epoch;
        END IF;
        -- Of the ranges that start at or before the new one, only the last can overlap it.
        UPDATE metasrv.serials SET start_place = NULL, end_place = NULL
            WHERE keyspace = space_name AND region <> region_id
                AND start_place >= coalesce((SELECT start_place FROM metasrv.serials
                    WHERE keyspace = space_name AND start_place <= new_start ORDER BY start_place DESC LIMIT 1), '')
                AND (new_end = '' OR start_place < new_end) AND (end_place = '' OR end_place > new_start);
    END IF;
    IF stored.epoch = claim_epoch AND stored.owner = process THEN
        -- An abandoned call can arrive after a later one.
        UPDATE metasrv.serials SET number = new_number, is_stale = false WHERE region = region_id AND number < new_number;
    ELSE
        INSERT INTO metasrv.serials AS old VALUES (region_id, claim_epoch, process, new_number, false, space_name, new_start, new_end)
        ON CONFLICT (region) DO UPDATE
            SET epoch = claim_epoch, owner = process, number = new_number, is_stale = false, keyspace = space_name,
                start_place = new_start, end_place = new_end,
                previous_epoch = old.epoch, previous_number = greatest(metasrv.signed_serial(old, old.epoch, old.owner), 0);
    END IF;
    RETURN metasrv.signed_serial(stored, claim_epoch, process);
END $$;

-- Does the work of metasrv.fence. Returns the backend's pid, negated if the log is wanted and tailed, and the signed serial.
-- For small tables the planner would choose scans, which take longer than the index lookups.
CREATE FUNCTION metasrv.begin_write(
    region_id bigint, claim_epoch bigint, process bigint, is_logged boolean, OUT signed_pid integer, OUT serial bigint
) LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
    PERFORM FROM metasrv.regions WHERE id = region_id AND epoch = claim_epoch AND owner = process FOR UPDATE;
    IF NOT FOUND THEN
        PERFORM metasrv.fence(region_id, claim_epoch, process);
    END IF;
    -- A statement of its own, so that its snapshot includes the commit or the metasrv.tail for which the lock has waited.
    SELECT
        CASE WHEN is_logged AND EXISTS (SELECT FROM metasrv.logs WHERE region = region_id AND tailed_until IS NOT NULL)
            THEN -pg_backend_pid() ELSE pg_backend_pid() END,
        coalesce((SELECT metasrv.signed_serial(stored, claim_epoch, process) FROM metasrv.serials stored WHERE region = region_id), 0)
    INTO signed_pid, serial;
END $$;

-- The last statement of a write. Sets the serial unless it is NULL, and calls metasrv.append unless max_entries is NULL.
CREATE FUNCTION metasrv.end_write(
    trust_storage boolean, region_id bigint, new_number bigint, new_change bytea, max_entries bigint, max_bytes bigint
) RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
    IF new_number IS NOT NULL THEN
        UPDATE metasrv.serials SET number = new_number WHERE region = region_id AND NOT is_stale AND start_place IS NOT NULL;
        IF NOT FOUND THEN
            RAISE SQLSTATE '40001' USING MESSAGE = format('region %s must be reloaded first', region_id);
        END IF;
    END IF;
    IF max_entries IS NOT NULL THEN
        PERFORM metasrv.append(region_id, new_change, max_entries, max_bytes);
    END IF;
    PERFORM metasrv.check_settings(trust_storage);
END $$;

-- Makes the owners and followers of these regions load them again. The locks are taken in the order of metasrv.end_write.
CREATE FUNCTION metasrv.reload_regions(space_name text, only_region bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    regions bigint[];
BEGIN
    PERFORM metasrv.lock_ranges(space_name);
    WITH marked AS (
        UPDATE metasrv.serials SET is_stale = true
            WHERE keyspace = space_name AND start_place IS NOT NULL AND region = coalesce(only_region, region) RETURNING region
    ) SELECT array_agg(region) INTO regions FROM marked;
    UPDATE metasrv.logs SET last_index = last_index + 1, stamp = metasrv.new_stamp() WHERE region = ANY (regions);
    RETURN coalesce(cardinality(regions), 0);
END $$;

-- For operators: reloads a keyspace after its rows were changed by hand. Returns the number of regions.
CREATE FUNCTION metasrv.reload(keyspace text) RETURNS bigint LANGUAGE plpgsql AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM metasrv.keyspaces WHERE name = keyspace) THEN
        RAISE undefined_object USING MESSAGE = format('this database has no keyspace %L', keyspace),
            HINT = format('The keyspaces are: %s', (SELECT string_agg(name, ', ') FROM metasrv.keyspaces));
    END IF;
    RETURN metasrv.reload_regions(keyspace, NULL);
END $$;

-- For operators: reloads one region.
CREATE FUNCTION metasrv.reload(region_id bigint) RETURNS bigint LANGUAGE plpgsql AS $$
DECLARE
    space_name text := (SELECT keyspace FROM metasrv.serials WHERE region = region_id AND start_place IS NOT NULL);
BEGIN
    IF space_name IS NULL THEN
        RAISE undefined_object USING MESSAGE = format('this database has no region %s', region_id),
            HINT = 'Run `metactl keyspace locate NAME KEY` to find the region of a key';
    END IF;
    RETURN metasrv.reload_regions(space_name, region_id);
END $$;

-- For operators: frees the database for another installation of metasrv. Keeps the kind of each keyspace. The new id stops
-- any node that still runs.
CREATE FUNCTION metasrv.reset() RETURNS void LANGUAGE sql AS $$
    TRUNCATE metasrv.regions, metasrv.ranges, metasrv.serials, metasrv.logs, metasrv.changes;
    UPDATE metasrv.keyspaces SET id = 0;
    UPDATE metasrv.storage SET id = 'postgres-' || gen_random_uuid(), installation = NULL;
$$;

-- Replaces the function of version 1, to name the option trust_storage.
CREATE OR REPLACE FUNCTION metasrv.check_settings(trust_storage boolean) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    setting text := CASE
        WHEN current_setting('synchronous_commit') = 'off' THEN 'synchronous_commit'
        WHEN current_setting('synchronous_commit') = 'local' AND current_setting('synchronous_standby_names') <> ''
            THEN 'synchronous_commit'
        WHEN trust_storage THEN NULL
        WHEN current_setting('fsync') = 'off' THEN 'fsync'
        WHEN current_setting('full_page_writes') = 'off' THEN 'full_page_writes'
    END;
BEGIN
    IF setting IS NOT NULL THEN
        RAISE SQLSTATE 'MS002' USING
            MESSAGE = format('%s = %s can lose an acknowledged commit', setting, current_setting(setting)),
            HINT = format('Run `ALTER SYSTEM SET %s = on` and `SELECT pg_reload_conf()`, and remove any override '
                'for the role, database or session', setting) || CASE WHEN setting = 'synchronous_commit' THEN '' ELSE
                '. If the server''s storage is durable without this setting, add trust_storage=true to the connection string' END;
    END IF;
END $$;

-- Replaces the function of version 1. A read-only server is now an error that clients retry, and the advice keeps the kinds.
CREATE OR REPLACE FUNCTION metasrv.check_storage(storage_id text, installation_id bigint, trust_storage boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    stored metasrv.storage;
BEGIN
    PERFORM metasrv.check_settings(trust_storage);
    PERFORM metasrv.require_primary();
    SELECT * INTO stored FROM metasrv.storage;
    IF stored.id IS DISTINCT FROM storage_id THEN
        RAISE SQLSTATE 'MS002' USING MESSAGE = 'the database was replaced or reset after this process started',
            HINT = 'Restore the original database, or restart this process';
    ELSIF installation_id <> 0 AND stored.installation <> installation_id THEN
        RAISE SQLSTATE 'MS002' USING
            MESSAGE = format('the database belongs to metasrv installation %s, not %s',
                lpad(to_hex(stored.installation), 16, '0'), lpad(to_hex(installation_id), 16, '0')),
            HINT = 'If that installation is gone for good, stop all nodes and run `SELECT metasrv.reset()`. '
                'Your own tables are kept';
    END IF;
END $$;

-- XXH64 with seed 0, which places the keys of a hash keyspace. bigint does not wrap around, so sums and products use numeric.
CREATE FUNCTION metasrv.wrap(value numeric) RETURNS bigint LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS 'SELECT ((value % 18446744073709551616 + 27670116110564327424) % 18446744073709551616 - 9223372036854775808)::bigint';

CREATE FUNCTION metasrv.shift_right(value bigint, bits integer) RETURNS bigint LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS 'SELECT (value::bit(64) >> bits)::bigint';

CREATE FUNCTION metasrv.rotate_left(value bigint, bits integer) RETURNS numeric LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
AS 'BEGIN RETURN (value << bits) | metasrv.shift_right(value, 64 - bits); END';

CREATE FUNCTION metasrv.little_endian(bytes bytea, at integer, size integer) RETURNS bigint
LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE AS $$
DECLARE
    value bigint := 0;
BEGIN
    FOR index IN REVERSE at + size - 1 .. at LOOP
        value := (value << 8) | get_byte(bytes, index);
    END LOOP;
    RETURN value;
END $$;

CREATE FUNCTION metasrv.hash_round(state numeric, input bigint) RETURNS bigint LANGUAGE sql IMMUTABLE PARALLEL SAFE
AS 'SELECT metasrv.wrap(metasrv.rotate_left(metasrv.wrap(state + input * 14029467366897019727), 31) * 11400714785074694791)';

-- For services: the place of a key in a hash keyspace. In a range keyspace, the place is the key itself.
CREATE FUNCTION metasrv.place(key bytea) RETURNS bytea LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
    prime_1 CONSTANT numeric := 11400714785074694791;
    prime_2 CONSTANT numeric := 14029467366897019727;
    prime_3 CONSTANT numeric := 1609587929392839161;
    prime_4 CONSTANT numeric := 9650029242287828579;
    prime_5 CONSTANT numeric := 2870177450012600261;
    size CONSTANT integer := length(key);
    at integer := 0;
    lanes bigint[];
    hash bigint := prime_5;
BEGIN
    IF size >= 32 THEN
        lanes := ARRAY[metasrv.wrap(prime_1 + prime_2), metasrv.wrap(prime_2), 0, metasrv.wrap(-prime_1)];
        WHILE at + 32 <= size LOOP
            FOR lane IN 1 .. 4 LOOP
                lanes[lane] := metasrv.hash_round(lanes[lane], metasrv.little_endian(key, at, 8));
                at := at + 8;
            END LOOP;
        END LOOP;
        hash := metasrv.wrap(metasrv.rotate_left(lanes[1], 1) + metasrv.rotate_left(lanes[2], 7)
            + metasrv.rotate_left(lanes[3], 12) + metasrv.rotate_left(lanes[4], 18));
        FOR lane IN 1 .. 4 LOOP
            hash := metasrv.wrap((hash # metasrv.hash_round(0, lanes[lane])) * prime_1 + prime_4);
        END LOOP;
    END IF;
    hash := metasrv.wrap(hash::numeric + size);
    WHILE at + 8 <= size LOOP
        hash := hash # metasrv.hash_round(0, metasrv.little_endian(key, at, 8));
        hash := metasrv.wrap(metasrv.rotate_left(hash, 27) * prime_1 + prime_4);
        at := at + 8;
    END LOOP;
    IF at + 4 <= size THEN
        hash := hash # metasrv.wrap(metasrv.little_endian(key, at, 4) * prime_1);
        hash := metasrv.wrap(metasrv.rotate_left(hash, 23) * prime_2 + prime_3);
        at := at + 4;
    END IF;
    WHILE at < size LOOP
        hash := metasrv.wrap(metasrv.rotate_left(hash # metasrv.wrap(get_byte(key, at) * prime_5), 11) * prime_1);
        at := at + 1;
    END LOOP;
    hash := metasrv.wrap((hash # metasrv.shift_right(hash, 33)) * prime_2);
    hash := metasrv.wrap((hash # metasrv.shift_right(hash, 29)) * prime_3);
    RETURN int8send(hash # metasrv.shift_right(hash, 32));
END $$;

-- The result depends only on the database's encoding, which cannot change.
CREATE FUNCTION metasrv.place(key text) RETURNS bytea LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE
AS $$ BEGIN RETURN metasrv.place(convert_to(key, 'UTF8')); END $$;
