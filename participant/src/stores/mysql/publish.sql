-- Publishes a message in the current transaction, and sets `@synod.message_id`. It repeats the checks of
-- `Outbox::publish`. This is one statement; the command-line client needs another DELIMITER for it.
CREATE PROCEDURE IF NOT EXISTS synod_publish(
    new_topic LONGTEXT CHARACTER SET utf8mb4,
    new_body LONGBLOB,
    new_key LONGBLOB,
    new_headers LONGTEXT CHARACTER SET utf8mb4,
    due DATETIME(3)
) MODIFIES SQL DATA SQL SECURITY INVOKER COMMENT 'Synod procedure version 2, checksum <checksum>'
BEGIN
    DECLARE header_names, header_values, header_name, header_value, problem LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin;
    DECLARE stored_headers LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin DEFAULT '';
    DECLARE message VARCHAR(128) CHARACTER SET utf8mb4;
    DECLARE header_count, header_bytes, route_count BIGINT DEFAULT 0;
    DECLARE topic_bytes LONGBLOB DEFAULT new_topic;
    DECLARE recipient, own_id, new_id VARBINARY(255);
    DECLARE last_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
    DECLARE is_done BOOLEAN DEFAULT FALSE;
    DECLARE recipients CURSOR FOR SELECT consumer FROM synod_outbox_subscription FORCE INDEX (by_topic)
        WHERE topic = topic_bytes AND consumer NOT LIKE 'inbox:%' ORDER BY consumer;
    DECLARE CONTINUE HANDLER FOR NOT FOUND SET is_done = TRUE;

    SET new_key = coalesce(new_key, ''), new_headers = coalesce(new_headers, '{}');
    -- The limits come first, because reading the headers takes quadratic time. No escaping makes 8 KiB of them exceed 1 MiB.
    SET message = LEFT(CASE
        WHEN coalesce(LENGTH(topic_bytes), 0) NOT BETWEEN 1 AND 249 OR LOCATE(x'00', topic_bytes) > 0
            THEN CONCAT('invalid topic name ', coalesce(JSON_QUOTE(LEFT(new_topic, 512)), 'null'), '; it must be 1 to 249 bytes long, without NUL')
        WHEN LENGTH(new_key) > 512 THEN CONCAT('the message''s key: ', LENGTH(new_key), ' bytes, but the limit is 512')
        WHEN LENGTH(new_body) > 524288 THEN CONCAT('the message''s body: ', LENGTH(new_body), ' bytes, but the limit is 524288')
        WHEN new_body IS NULL THEN 'the message''s body is null; pass an empty one instead'
        WHEN LENGTH(new_headers) > 1048576 THEN CONCAT('the message''s headers: ', LENGTH(new_headers), ' bytes, but the limit is 8192')
        WHEN IF(JSON_VALID(new_headers), JSON_TYPE(new_headers) <> 'OBJECT', TRUE) THEN 'the headers must be a JSON object of strings'
        WHEN JSON_LENGTH(new_headers) > 64 THEN 'a message can have at most 64 headers'
    END, 128);
    IF message IS NOT NULL THEN
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = message;
    END IF;

    SET header_names = JSON_KEYS(new_headers), header_values = coalesce(JSON_EXTRACT(new_headers, '$.*'), '[]');
    IF NOT JSON_LENGTH(header_names) <=> JSON_LENGTH(header_values) OR header_names IS NULL THEN
        SET problem = 'the headers must be a JSON object of strings';
    END IF;
    WHILE header_count < JSON_LENGTH(header_names) DO
        SET header_name = JSON_UNQUOTE(JSON_EXTRACT(header_names, CONCAT('$[', header_count, ']')));
        SET header_value = JSON_EXTRACT(header_values, CONCAT('$[', header_count, ']'));
        IF NOT LEFT(header_value, 1) <=> '"' THEN
            SET problem = 'the headers must be a JSON object of strings';
        END IF;
        SET header_value = JSON_UNQUOTE(header_value), header_count = header_count + 1;
        SET header_bytes = header_bytes + LENGTH(header_name) + LENGTH(header_value);
        SET stored_headers = CONCAT(stored_headers, ',', JSON_QUOTE(header_name), ':', JSON_QUOTE(header_value));
        SET problem = coalesce(problem, CASE
            WHEN LENGTH(header_name) NOT BETWEEN 1 AND 255 OR LOCATE(x'00', CAST(header_name AS BINARY)) > 0
                THEN CONCAT('invalid header name ', JSON_QUOTE(header_name), '; it must be 1 to 255 bytes long, without NUL')
            WHEN CAST(header_name AS BINARY) IN ('ce-type', 'ce-subject') THEN IF(LENGTH(header_value) = 0 OR header_value REGEXP '[[:cntrl:]]',
                CONCAT('the header `', header_name, '` must be text without control characters, and not empty'), NULL)
            WHEN LOWER(header_name) REGEXP '^(id$|cc$|bcc$|ce_|ce-|synod-)'
                THEN CONCAT('the header `', header_name, '` is reserved; use another name')
        END);
    END WHILE;
    SET message = LEFT(CASE
        WHEN header_bytes > 8192 THEN CONCAT('the message''s headers: ', header_bytes, ' bytes, but the limit is 8192')
        WHEN problem IS NOT NULL THEN CONVERT(problem USING utf8mb4)
        WHEN stored_headers IS NULL THEN 'the headers must be a JSON object of strings'
        WHEN due >= '9999-01-01' THEN 'the due time is after the year 9998'
    END, 128);
    IF message IS NOT NULL THEN
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = message;
    END IF;

    -- Under autocommit, the key's lock and each consumer's row would commit separately, unless a trigger or a function
    -- makes them part of its statement. A savepoint lasts only there, and in a transaction.
    IF @@autocommit /*M! AND NOT @@in_transaction */ THEN
        BEGIN
            DECLARE EXIT HANDLER FOR 1305 SIGNAL SQLSTATE '45000'
                SET MESSAGE_TEXT = 'publishing needs a transaction on MySQL and MariaDB; begin one first';
            -- MariaDB rejects the next assignment in a trigger or function. A savepoint there would write all user
            -- variables that the statement has read to the binary log, again for each row.
            DECLARE EXIT HANDLER FOR 1930 BEGIN END;
            SET @synod.unused = 0 /*M! , SESSION skip_replication = @@skip_replication */;
            SAVEPOINT synod$probe;
            RELEASE SAVEPOINT synod$probe;
        END;
    END IF;
    IF LENGTH(new_key) > 0 THEN
        /*M!110602 SET STATEMENT innodb_snapshot_isolation = OFF FOR */
        INSERT INTO synod_outbox_lock (slot, locked_count) VALUES (CRC32(CONCAT(topic_bytes, x'00', new_key)) % 16384, 1)
            ON DUPLICATE KEY UPDATE locked_count = locked_count + 1;
    END IF;
    SELECT LOWER(HEX(id)) INTO own_id FROM synod_resource WHERE singleton = 1;
    -- A UUIDv7.
    SET new_id = LOWER(CONCAT(
        LPAD(HEX(TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(3)) DIV 1000), 12, '0'),
        '7', RIGHT(HEX(RANDOM_BYTES(2)), 3), '8', RIGHT(HEX(RANDOM_BYTES(8)), 15)
    ));
    SET new_id = INSERT(INSERT(INSERT(INSERT(new_id, 21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-');
    SET own_id = INSERT(INSERT(INSERT(INSERT(own_id, 21, 0, '-'), 17, 0, '-'), 13, 0, '-'), 9, 0, '-');
    SET due = GREATEST(due, TIMESTAMP '1970-01-01 00:00:00');
    BEGIN
        -- The rows that this call has inserted, each followed by a comma.
        DECLARE sequences TEXT CHARACTER SET ascii DEFAULT '';
        -- A deadlock has rolled the transaction back.
        DECLARE EXIT HANDLER FOR 1213 RESIGNAL;
        -- After another error, the caller may still commit, so no consumer may keep the message. On MariaDB, a savepoint
        -- would fail after a read of an Aria table.
        DECLARE EXIT HANDLER FOR SQLEXCEPTION BEGIN
            WHILE LENGTH(sequences) > 0 DO
                DELETE FROM synod_outbox WHERE sequence = CAST(SUBSTRING_INDEX(sequences, ',', 1) AS SIGNED);
                SET sequences = SUBSTRING(sequences, LOCATE(',', sequences) + 1);
            END WHILE;
            DO LAST_INSERT_ID(last_id);
            RESIGNAL;
        END;

        -- Not `INSERT … SELECT`, which would lock the table's auto-increment counter.
        OPEN recipients;
        FETCH recipients INTO recipient;
        WHILE NOT is_done DO
            INSERT INTO synod_outbox (consumer, topic, source, id, message_key, headers, body, message_time, deliver_at, gtid) VALUES (
                recipient, topic_bytes, CONCAT('urn:synod:', own_id), new_id, new_key, CONCAT('{', SUBSTRING(stored_headers, 2), '}'),
                new_body, GREATEST(UTC_TIMESTAMP(3), coalesce(due, UTC_TIMESTAMP(3))), due, coalesce(@synod.gtid, '')
            );
            SET route_count = route_count + 1, sequences = CONCAT(LAST_INSERT_ID(), ',', sequences);
            FETCH recipients INTO recipient;
        END WHILE;
        CLOSE recipients;
    END;
    -- The caller may still need the id of its own row.
    DO LAST_INSERT_ID(last_id);
    IF route_count = 0 THEN
        SET message = LEFT(CONCAT('no consumer subscribes to the topic `', new_topic, '`; start one, or run `synod outbox subscribe`'), 128);
        SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = message;
    END IF;
    SET @synod.message_id = CONVERT(new_id USING ascii);
END
