-- Waits for the other bulk jobs, and excludes them until the transaction ends. All topics share their key locks, so they
-- must share this lock too. This is one statement; the command-line client needs another DELIMITER for it.
CREATE PROCEDURE IF NOT EXISTS synod_lock_topic(locked_topic LONGTEXT CHARACTER SET utf8mb4)
MODIFIES SQL DATA SQL SECURITY INVOKER COMMENT 'Synod procedure version 1, checksum <checksum>'
BEGIN
    DECLARE topic_bytes LONGBLOB DEFAULT locked_topic;
    DECLARE route_count BIGINT;
    DECLARE message VARCHAR(128) CHARACTER SET utf8mb4;

    -- Under autocommit, the lock would be released at once. The publishing procedure explains this check.
    IF @@autocommit /*M! AND NOT @@in_transaction */ THEN
        BEGIN
            DECLARE EXIT HANDLER FOR 1305 SIGNAL SQLSTATE '45000'
                SET MESSAGE_TEXT = 'locking a topic needs a transaction; begin one first';
            DECLARE EXIT HANDLER FOR 1930 BEGIN END;
            SET @synod.unused = 0 /*M! , SESSION skip_replication = @@skip_replication */;
            SAVEPOINT synod$probe;
            RELEASE SAVEPOINT synod$probe;
        END;
    END IF;
    /*M!110602 SET STATEMENT innodb_snapshot_isolation = OFF FOR */
    INSERT INTO synod_outbox_lock (slot, locked_count) VALUES (-1, 1) ON DUPLICATE KEY UPDATE locked_count = locked_count + 1;
    -- This read comes last, so that the transaction's snapshot includes the previous job.
    SELECT count(*) INTO route_count FROM synod_outbox_subscription FORCE INDEX (by_topic)
        WHERE topic = topic_bytes AND consumer NOT LIKE 'inbox:%';
    IF route_count = 0 THEN
        SET message = LEFT(CONCAT_WS('', 'no consumer subscribes to the topic `', locked_topic, '`; start one, or run `synod outbox subscribe`'), 128);
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = message;
    END IF;
END
