-- Version 1 of the schema. Never edit a released version: add a file, and list it in schema.rs.
CREATE SCHEMA IF NOT EXISTS metasrv;

CREATE TABLE metasrv.storage (
    id text NOT NULL,
    installation bigint,
    version integer NOT NULL,
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row)
);
INSERT INTO metasrv.storage VALUES ('postgres-' || gen_random_uuid(), NULL, 1);

CREATE TABLE metasrv.regions (id bigint PRIMARY KEY, epoch bigint NOT NULL, owner bigint NOT NULL);

CREATE TABLE metasrv.keyspaces (name text PRIMARY KEY, id bigint NOT NULL, hashed boolean NOT NULL);

-- Each range that a region has had, with the highest epoch under which it had that range.
CREATE TABLE metasrv.ranges (
    region bigint NOT NULL,
    start_place bytea NOT NULL,
    end_place bytea NOT NULL,
    epoch bigint NOT NULL,
    keyspace text NOT NULL,
    keyspace_id bigint NOT NULL,
    hashed boolean NOT NULL,
    PRIMARY KEY (region, start_place, end_place)
);

-- Fails under a setting with which an acknowledged commit can be lost.
CREATE FUNCTION metasrv.check_settings(trust_storage boolean) RETURNS void LANGUAGE plpgsql AS $$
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
                'for the role, database or session', setting);
    END IF;
END $$;

-- Fails unless this server can commit for the given storage and installation. Installation 0 matches any.
CREATE FUNCTION metasrv.check_storage(storage_id text, installation_id bigint, trust_storage boolean)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    stored metasrv.storage;
BEGIN
    PERFORM metasrv.check_settings(trust_storage);
    SELECT * INTO stored FROM metasrv.storage;
    IF current_setting('transaction_read_only') = 'on' THEN
        RAISE SQLSTATE 'MS002' USING MESSAGE = 'the server is read-only', HINT = 'Connect to the primary';
    ELSIF stored.id IS DISTINCT FROM storage_id THEN
        RAISE SQLSTATE 'MS002' USING MESSAGE = 'the database was replaced after this process started',
            HINT = 'Restore the original database';
    ELSIF installation_id <> 0 AND stored.installation <> installation_id THEN
        RAISE SQLSTATE 'MS002' USING
            MESSAGE = format('the database belongs to metasrv installation %s, not %s',
                lpad(to_hex(stored.installation), 16, '0'), lpad(to_hex(installation_id), 16, '0')),
            HINT = 'If that installation is gone for good, stop all nodes and run `DROP SCHEMA metasrv CASCADE`. '
                'Your own tables are kept';
    END IF;
END $$;

-- Locks the region until the transaction ends, or fails if the claim does not own it. The failure releases any lock at once.
-- The lock is exclusive: under FOR SHARE, new writers would pass a waiting raise.
CREATE FUNCTION metasrv.fence(region_id bigint, claim_epoch bigint, process bigint) RETURNS integer LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM metasrv.regions WHERE id = region_id AND epoch = claim_epoch AND owner = process FOR UPDATE;
    IF NOT FOUND THEN
        RAISE SQLSTATE 'MS001' USING MESSAGE = format('region %s has another owner', region_id),
            DETAIL = coalesce((SELECT epoch FROM metasrv.regions WHERE id = region_id), 0);
    END IF;
    RETURN pg_backend_pid();
END $$;

CREATE FUNCTION metasrv.raise_epoch(
    storage_id text, installation_id bigint, trust_storage boolean, region_id bigint, claim_epoch bigint, process bigint
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    UPDATE metasrv.storage SET installation = installation_id WHERE installation IS NULL AND installation_id <> 0;
    PERFORM metasrv.check_storage(storage_id, installation_id, trust_storage);
    -- Unlike ON CONFLICT DO UPDATE, these two statements do not wait for the transaction of a newer owner.
    INSERT INTO metasrv.regions VALUES (region_id, claim_epoch, process) ON CONFLICT DO NOTHING;
    UPDATE metasrv.regions SET epoch = claim_epoch, owner = process WHERE id = region_id AND epoch < claim_epoch;
    PERFORM metasrv.fence(region_id, claim_epoch, process);
END $$;

CREATE FUNCTION metasrv.record_range(
    region_id bigint, claim_epoch bigint, process bigint,
    space_name text, space_id bigint, is_hashed boolean, new_start bytea, new_end bytea
) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO metasrv.keyspaces VALUES (space_name, space_id, is_hashed) ON CONFLICT DO NOTHING;
    PERFORM FROM metasrv.keyspaces WHERE name = space_name AND id = space_id FOR SHARE;
    IF NOT FOUND THEN
        -- The keyspace was dropped and created again. The regions of the old one cache the same rows, so they are fenced.
        UPDATE metasrv.keyspaces SET id = space_id WHERE name = space_name AND hashed = is_hashed;
        IF NOT FOUND THEN
            RAISE SQLSTATE 'MS002' USING
                MESSAGE = format('the stored places of keyspace %s are not of its present kind', space_name),
                HINT = format('Drop the keyspace, and create it with %s', CASE WHEN is_hashed THEN '--range' ELSE '--hash' END);
        END IF;
        UPDATE metasrv.regions SET epoch = epoch + 1, owner = 0
            WHERE id IN (SELECT region FROM metasrv.ranges WHERE keyspace = space_name AND keyspace_id <> space_id);
    END IF;
    PERFORM metasrv.fence(region_id, claim_epoch, process);
    DELETE FROM metasrv.ranges
        WHERE region = region_id AND start_place >= new_start AND (new_end = '' OR end_place <> '' AND end_place <= new_end);
    INSERT INTO metasrv.ranges VALUES (region_id, new_start, new_end, claim_epoch, space_name, space_id, is_hashed);
END $$;
