-- Version 2 of the additions: tells a database from its copies. Nodes of version 1 keep running, and ignore it.

-- The database and the server in which nodes last used this schema. A copy has the row of its original.
CREATE TABLE metasrv.home (
    -- The system identifier of the cluster, which its standbys and base backups share.
    cluster text NOT NULL,
    database_oid bigint NOT NULL,
    database_name text NOT NULL,
    -- Identifies one run of one server. NULL until a node has named the instance.
    server text,
    -- The storage instance. It passes to another server only with a running node.
    instance text,
    -- The storage id of the original, if the database is a copy.
    copy_of text,
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row)
);

-- Some providers withhold pg_control_system(). Copies in other clusters are then told apart only as instances.
CREATE FUNCTION metasrv.this_cluster() RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT system_identifier::text FROM pg_control_system());
EXCEPTION WHEN insufficient_privilege OR undefined_function OR feature_not_supported THEN
    RETURN '';
END $$;

CREATE FUNCTION metasrv.this_database() RETURNS bigint LANGUAGE sql STABLE
AS 'SELECT oid::bigint FROM pg_database WHERE datname = current_database()';

CREATE FUNCTION metasrv.this_server() RETURNS text LANGUAGE sql STABLE
AS $$ SELECT metasrv.this_database() || '/' || (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint $$;

INSERT INTO metasrv.home VALUES (metasrv.this_cluster(), metasrv.this_database(), current_database());

-- Makes this database and server the home, under the given instance.
CREATE FUNCTION metasrv.move_home(new_instance text) RETURNS void LANGUAGE sql AS $$
    UPDATE metasrv.home SET cluster = metasrv.this_cluster(), database_oid = metasrv.this_database(),
        database_name = current_database(), server = metasrv.this_server(), instance = new_instance
$$;

-- For running nodes, whose connections lead only to their own database and its successors. Fails if nodes that started
-- later know this server as another instance. The commit waits for no standby, because the next call repeats a lost change.
CREATE FUNCTION metasrv.follow_home(own_instance text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    here text := metasrv.this_server();
BEGIN
    IF EXISTS (SELECT FROM metasrv.home WHERE (server, instance, database_name) = (here, own_instance, current_database())) THEN
        RETURN;
    END IF;
    PERFORM FROM metasrv.home FOR UPDATE;
    IF EXISTS (SELECT FROM metasrv.home WHERE server = here AND instance <> own_instance) THEN
        RAISE SQLSTATE 'MS002' USING MESSAGE = 'other nodes began to use this server while this process had another one',
            HINT = 'If this server is the only primary, restart this process';
    END IF;
    PERFORM set_config('synchronous_commit', 'off', true), metasrv.move_home(own_instance);
END $$;

-- For starting nodes, if no running node has followed to this server. The server becomes a new instance. A database that
-- is neither the recorded one, nor has taken its name, is a copy, and gets a storage id of its own.
CREATE FUNCTION metasrv.found_home() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    stored metasrv.home;
BEGIN
    SELECT * INTO stored FROM metasrv.home FOR UPDATE;
    IF stored.server = metasrv.this_server() THEN
        RETURN;
    END IF;
    IF stored.cluster <> metasrv.this_cluster() AND '' NOT IN (stored.cluster, metasrv.this_cluster())
        OR stored.database_oid <> metasrv.this_database() AND stored.database_name <> current_database()
    THEN
        UPDATE metasrv.home SET copy_of = (SELECT id FROM metasrv.storage);
        UPDATE metasrv.storage SET id = 'postgres-' || gen_random_uuid();
    END IF;
    PERFORM metasrv.move_home(gen_random_uuid()::text);
END $$;

-- Fails unless the region's last serial is at least the given one.
CREATE FUNCTION metasrv.require_serial(region_id bigint, served_epoch bigint, served_number bigint)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM metasrv.serials WHERE region = region_id AND (epoch, number) >= (served_epoch, served_number)) THEN
        RAISE SQLSTATE '40001' USING MESSAGE = format('the database has lost commits of region %s', region_id);
    END IF;
END $$;

-- Replaces the function of version 1. A database that was reset is no copy.
CREATE OR REPLACE FUNCTION metasrv.reset() RETURNS void LANGUAGE sql AS $$
    TRUNCATE metasrv.regions, metasrv.ranges, metasrv.serials, metasrv.logs, metasrv.changes;
    UPDATE metasrv.keyspaces SET id = 0;
    UPDATE metasrv.storage SET id = 'postgres-' || gen_random_uuid(), installation = NULL;
    UPDATE metasrv.home SET cluster = metasrv.this_cluster(), database_oid = metasrv.this_database(),
        database_name = current_database(), server = NULL, instance = NULL, copy_of = NULL;
$$;

UPDATE metasrv.additions SET version = 2;
