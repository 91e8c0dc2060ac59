-- Publishes messages in the current transaction, in order: all of them or, after an error, none. Each element of the JSON
-- array has `topic` and `body`, which is in base64, and may have `key`, `headers` and `deliver_at`, which is in UTC.
-- This is one statement; the command-line client needs another DELIMITER for it.
CREATE PROCEDURE IF NOT EXISTS synod_publish_many(messages LONGTEXT CHARACTER SET utf8mb4)
MODIFIES SQL DATA SQL SECURITY INVOKER COMMENT 'Synod procedure version 2, checksum <checksum>'
BEGIN
    DECLARE next_topic, next_key, next_headers, next_due LONGTEXT CHARACTER SET utf8mb4;
    DECLARE next_body LONGBLOB;
    DECLARE next_slot BIGINT;
    DECLARE is_done BOOLEAN DEFAULT FALSE;
    DECLARE slots CURSOR FOR
        SELECT DISTINCT CRC32(CONCAT(CAST(topic AS BINARY), x'00', CAST(message_key AS BINARY))) % 16384 AS slot
        FROM JSON_TABLE(messages, '$[*]' COLUMNS (
            topic LONGTEXT CHARACTER SET utf8mb4 PATH '$.topic',
            message_key LONGTEXT CHARACTER SET utf8mb4 PATH '$.key'
        )) AS given
        WHERE topic IS NOT NULL AND LENGTH(message_key) > 0 ORDER BY slot;
    DECLARE elements CURSOR FOR
        SELECT topic, FROM_BASE64(body), message_key, headers, deliver_at
        FROM JSON_TABLE(messages, '$[*]' COLUMNS (
            topic LONGTEXT CHARACTER SET utf8mb4 PATH '$.topic',
            body LONGTEXT CHARACTER SET utf8mb4 PATH '$.body',
            message_key LONGTEXT CHARACTER SET utf8mb4 PATH '$.key' ERROR ON ERROR,
            headers JSON PATH '$.headers',
            deliver_at LONGTEXT CHARACTER SET utf8mb4 PATH '$.deliver_at' ERROR ON ERROR
        )) AS given;
    DECLARE oversized CURSOR FOR
        SELECT topic, FROM_BASE64(body), message_key, headers
        FROM JSON_TABLE(messages, '$[*]' COLUMNS (
            topic LONGTEXT CHARACTER SET utf8mb4 PATH '$.topic',
            body LONGTEXT CHARACTER SET utf8mb4 PATH '$.body',
            message_key LONGTEXT CHARACTER SET utf8mb4 PATH '$.key',
            headers JSON PATH '$.headers'
        )) AS given
        WHERE LENGTH(topic) > 249 OR LENGTH(message_key) > 512 OR (LENGTH(body) > 524288 AND LENGTH(FROM_BASE64(body)) > 524288)
            OR JSON_LENGTH(headers) > 64 OR LENGTH(headers) > 1048576
        LIMIT 1;
    DECLARE CONTINUE HANDLER FOR NOT FOUND SET is_done = TRUE;

    IF IF(JSON_VALID(messages), JSON_TYPE(messages) <> 'ARRAY', TRUE) THEN
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'the messages must be a JSON array of objects';
    END IF;
    -- A message that exceeds a limit fails before the others lock or write anything. The call raises its error.
    OPEN oversized;
    FETCH oversized INTO next_topic, next_body, next_key, next_headers;
    CLOSE oversized;
    IF NOT is_done THEN
        CALL synod_publish(next_topic, next_body, next_key, nullif(next_headers, 'null'), NULL);
    END IF;

    SET is_done = FALSE;
    SAVEPOINT synod$many;
    BEGIN
        -- After an error, the caller may still commit. The savepoint is missing under autocommit, and after a deadlock.
        DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN
            BEGIN
                DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN END;
                ROLLBACK TO SAVEPOINT synod$many;
            END;
            RESIGNAL;
        END;

        -- All callers lock their keys in the same order, so they do not deadlock.
        OPEN slots;
        FETCH slots INTO next_slot;
        WHILE NOT is_done DO
            /*M!110602 SET STATEMENT innodb_snapshot_isolation = OFF FOR */
            INSERT INTO synod_outbox_lock (slot, locked_count) VALUES (next_slot, 1)
                ON DUPLICATE KEY UPDATE locked_count = locked_count + 1;
            FETCH slots INTO next_slot;
        END WHILE;
        CLOSE slots;

        SET is_done = FALSE;
        OPEN elements;
        FETCH elements INTO next_topic, next_body, next_key, next_headers, next_due;
        WHILE NOT is_done DO
            CALL synod_publish(next_topic, next_body, next_key, nullif(next_headers, 'null'), next_due);
            FETCH elements INTO next_topic, next_body, next_key, next_headers, next_due;
        END WHILE;
        CLOSE elements;
    END;
END
