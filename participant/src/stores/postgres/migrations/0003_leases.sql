-- While a lease lasts, other processes leave a periodic task to its holder. No guarantee depends on these rows.
CREATE TABLE synod_lease (
    -- A digest of the task's name, in hexadecimal.
    task TEXT COLLATE "C" PRIMARY KEY,
    holder TEXT NOT NULL,
    -- What the holder has found, if the other processes need it.
    result TEXT NOT NULL,
    expires_at TIMESTAMPTZ(3) NOT NULL
);

-- The relays that share a queue while it is busy. No guarantee depends on these rows either.
CREATE TABLE synod_outbox_member (
    consumer TEXT COLLATE "C" NOT NULL,
    topic TEXT COLLATE "C" NOT NULL,
    relay TEXT COLLATE "C" NOT NULL,
    -- One bit for each of the 64 partitions whose messages the relay may be sending.
    partitions BIGINT NOT NULL,
    -- The percentage of recent time in which it was sending messages.
    busy_percent BIGINT NOT NULL,
    -- Whether it is handing over all its partitions.
    is_leaving BOOLEAN NOT NULL,
    expires_at TIMESTAMPTZ(3) NOT NULL,
    PRIMARY KEY (consumer, topic, relay)
);

-- Every role has the privileges on these tables that it has on the subscriptions, whatever the default privileges are.
DO $grants$
DECLARE
    granted RECORD;
BEGIN
    FOR granted IN
        SELECT privilege_type, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role_name
        FROM pg_catalog.pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
        WHERE oid = 'synod_outbox_subscription'::regclass
    LOOP
        EXECUTE format('GRANT %s ON %s, %s TO %s', granted.privilege_type, 'synod_lease'::regclass,
            'synod_outbox_member'::regclass, granted.role_name);
    END LOOP;
END
$grants$;

ALTER TABLE synod_schema
    ADD COLUMN checksum_3 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_3 BIGINT NOT NULL DEFAULT 1;
