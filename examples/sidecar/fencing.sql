-- Fences the rows of a sidecar's application by key, in PostgreSQL. A word after a colon is a parameter.

-- table: create it once. `place` is the header metasrv-place, or a worker's own hash of the key.
CREATE TABLE IF NOT EXISTS items (
    key text PRIMARY KEY,
    place text COLLATE "C" NOT NULL,
    epoch bigint NOT NULL,
    value bigint NOT NULL DEFAULT 0
);

-- open: if the result is above the call's epoch, respond with status 409 and {"epoch": RESULT}.
SELECT coalesce(max(epoch), 0) FROM items WHERE place >= :start AND (:end = '' OR place < :end);

-- claim: run it before you use a row. No result means that the key has a newer owner.
INSERT INTO items (key, place, epoch) VALUES (:key, :place, :epoch)
ON CONFLICT (key) DO UPDATE SET epoch = :epoch WHERE items.epoch <= :epoch
RETURNING value;

-- write: acknowledge it only if it has a result. Otherwise the key has a newer owner.
UPDATE items SET value = :value WHERE key = :key AND epoch = :epoch RETURNING value;
