-- Version 2 of the schema: the change logs. It changes no object of version 1, so running nodes of that version continue.
-- Their raises leave a log at an older epoch, and such a log counts as absent.

CREATE TABLE metasrv.logs (
    region bigint PRIMARY KEY,
    epoch bigint NOT NULL,
    keyspace_id bigint NOT NULL,
    hashed boolean NOT NULL,
    start_place bytea NOT NULL,
    end_place bytea NOT NULL,
    -- No entry has a lower index.
    first_index bigint NOT NULL,
    -- The end of the log. A break advances it without adding an entry.
    last_index bigint NOT NULL,
    stamp bigint NOT NULL,
    -- The total size of the entries' changes.
    bytes bigint NOT NULL,
    -- NULL while changes are not logged. Only a sweep ends the tailing, so no writer reads a clock.
    tailed_until timestamptz,
    -- The previous owner's epoch, and the end of the log when that owner was replaced.
    inherited_epoch bigint,
    inherited_index bigint,
    inherited_stamp bigint
) WITH (fillfactor = 50);

CREATE TABLE metasrv.changes (
    region bigint NOT NULL,
    index bigint NOT NULL,
    previous_stamp bigint NOT NULL,
    stamp bigint NOT NULL,
    change bytea NOT NULL,
    PRIMARY KEY (region, index)
);

-- random() would repeat after a service has called setseed().
CREATE FUNCTION metasrv.new_stamp() RETURNS bigint LANGUAGE sql AS 'SELECT uuid_hash_extended(gen_random_uuid(), 0)';

-- Raises the epoch, and passes the replaced owner's log on if its range is the same. Returns whether the claim has a log.
CREATE FUNCTION metasrv.raise_and_inherit(
    storage_id text, installation_id bigint, trust_storage boolean, region_id bigint, claim_epoch bigint, process bigint,
    space_id bigint, is_hashed boolean, new_start bytea, new_end bytea
) RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    replaced bigint;
BEGIN
    SELECT epoch INTO replaced FROM metasrv.regions WHERE id = region_id AND epoch < claim_epoch FOR UPDATE;
    PERFORM metasrv.raise_epoch(storage_id, installation_id, trust_storage, region_id, claim_epoch, process);
    UPDATE metasrv.logs SET epoch = claim_epoch, inherited_epoch = epoch, inherited_index = last_index, inherited_stamp = stamp
        WHERE (region, epoch, keyspace_id, hashed, start_place, end_place) = (region_id, replaced, space_id, is_hashed, new_start, new_end);
    RETURN EXISTS (SELECT FROM metasrv.logs
        WHERE (region, epoch, keyspace_id, hashed, start_place, end_place) = (region_id, claim_epoch, space_id, is_hashed, new_start, new_end));
END $$;

CREATE FUNCTION metasrv.start_log(
    region_id bigint, claim_epoch bigint, process bigint, space_id bigint, is_hashed boolean, new_start bytea, new_end bytea
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM metasrv.fence(region_id, claim_epoch, process);
    INSERT INTO metasrv.logs AS old VALUES (region_id, claim_epoch, space_id, is_hashed, new_start, new_end, 1, 0, metasrv.new_stamp(), 0)
    ON CONFLICT (region) DO UPDATE
        SET epoch = claim_epoch, keyspace_id = space_id, hashed = is_hashed, start_place = new_start, end_place = new_end,
            last_index = old.last_index + 1, stamp = excluded.stamp, inherited_epoch = NULL, inherited_index = NULL, inherited_stamp = NULL
        WHERE (old.epoch, old.keyspace_id, old.hashed, old.start_place, old.end_place) <> (claim_epoch, space_id, is_hashed, new_start, new_end);
END $$;

-- Like metasrv.fence, but negates the result if the log is tailed. Every write calls it, and a scalar is cheaper than a row.
-- For small tables the planner would choose scans, which take longer than the index lookups.
CREATE FUNCTION metasrv.fence_logged(region_id bigint, claim_epoch bigint, process bigint)
RETURNS integer LANGUAGE plpgsql SET enable_seqscan = off AS $$
BEGIN
    PERFORM FROM metasrv.regions WHERE id = region_id AND epoch = claim_epoch AND owner = process FOR UPDATE;
    IF NOT FOUND THEN
        PERFORM metasrv.fence(region_id, claim_epoch, process);
    END IF;
    -- A statement of its own, so that its snapshot includes a metasrv.tail for which the lock has waited.
    PERFORM FROM metasrv.logs WHERE region = region_id AND tailed_until IS NOT NULL;
    RETURN CASE WHEN FOUND THEN -pg_backend_pid() ELSE pg_backend_pid() END;
END $$;

-- Appends a change, or breaks the log for NULL. The caller holds the region's lock.
CREATE FUNCTION metasrv.append(region_id bigint, new_change bytea, max_entries bigint, max_bytes bigint)
RETURNS void LANGUAGE plpgsql SET enable_seqscan = off AS $$
DECLARE
    head metasrv.logs;
    next_stamp bigint := metasrv.new_stamp();
    freed bigint;
BEGIN
    SELECT * INTO head FROM metasrv.logs WHERE region = region_id AND tailed_until IS NOT NULL FOR NO KEY UPDATE;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    head.last_index := head.last_index + 1;
    IF new_change IS NOT NULL THEN
        INSERT INTO metasrv.changes VALUES (region_id, head.last_index, head.stamp, next_stamp, new_change);
        head.bytes := head.bytes + octet_length(new_change);
    END IF;
    WHILE head.first_index <= head.last_index AND (head.last_index - head.first_index >= max_entries OR head.bytes > max_bytes) LOOP
        DELETE FROM metasrv.changes WHERE region = region_id AND index = head.first_index RETURNING octet_length(change) INTO freed;
        head.bytes := head.bytes - coalesce(freed, 0);
        head.first_index := head.first_index + 1;
    END LOOP;
    UPDATE metasrv.logs SET first_index = head.first_index, last_index = head.last_index, stamp = next_stamp, bytes = head.bytes
        WHERE region = region_id;
END $$;

-- Starts or extends the tailing of a log. The commit does not wait for the disk, so writers wait only for this function.
-- If a crash loses the commit, it also loses all later ones, and followers find another stamp.
CREATE FUNCTION metasrv.tail(region_id bigint, duration interval) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true), set_config('lock_timeout', '500ms', true);
    UPDATE metasrv.logs SET tailed_until = greatest(tailed_until, clock_timestamp() + duration)
        WHERE region = region_id AND tailed_until IS NOT NULL;
    IF FOUND THEN
        RETURN;
    END IF;
    -- Waits for a write that has found the log not tailed.
    PERFORM FROM metasrv.regions WHERE id = region_id AND epoch = (SELECT epoch FROM metasrv.logs WHERE region = region_id) FOR UPDATE;
    IF FOUND THEN
        UPDATE metasrv.logs SET tailed_until = clock_timestamp() + duration, last_index = last_index + 1, stamp = metasrv.new_stamp()
            WHERE region = region_id AND tailed_until IS NULL;
    END IF;
END $$;

-- Empties one log whose tailing has expired, or deletes one that was left behind. Returns whether there was one.
CREATE FUNCTION metasrv.sweep_log() RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    region_id bigint;
    is_left_behind boolean;
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);
    SELECT region, logs.epoch < regions.epoch INTO region_id, is_left_behind FROM metasrv.logs JOIN metasrv.regions ON id = region
        WHERE logs.epoch < regions.epoch OR tailed_until < now() LIMIT 1 FOR UPDATE OF logs SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    DELETE FROM metasrv.changes WHERE region = region_id;
    IF is_left_behind THEN
        DELETE FROM metasrv.logs WHERE region = region_id;
    ELSE
        UPDATE metasrv.logs SET tailed_until = NULL, first_index = last_index + 1, bytes = 0 WHERE region = region_id;
    END IF;
    RETURN true;
END $$;

UPDATE metasrv.storage SET version = 2;
