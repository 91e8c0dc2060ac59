-- A migration that only the tests apply. It alters the busiest tables. Each statement must be repeatable, and MySQL has
-- no `ADD COLUMN IF NOT EXISTS`. `CONCAT` keeps a name from being qualified with the database.
CREATE TABLE IF NOT EXISTS synod_priority (
    priority BIGINT AUTO_INCREMENT PRIMARY KEY
) ENGINE = InnoDB;

SELECT IF(count(*), 'DO 0', 'ALTER TABLE synod_inbox ADD COLUMN priority BIGINT NOT NULL DEFAULT 0, ALGORITHM = INSTANT')
    INTO @change FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = CONCAT('synod', '_inbox') AND column_name = 'priority';
PREPARE add_column FROM @change;
EXECUTE add_column;

SELECT IF(count(*), 'DO 0', 'ALTER TABLE synod_outbox ADD COLUMN priority BIGINT NOT NULL DEFAULT 0, ALGORITHM = INSTANT')
    INTO @change FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = CONCAT('synod', '_outbox') AND column_name = 'priority';
PREPARE add_column FROM @change;
EXECUTE add_column;

SELECT IF(count(*), 'DO 0', 'ALTER TABLE synod_branch ADD COLUMN priority BIGINT NOT NULL DEFAULT 0, ALGORITHM = INSTANT')
    INTO @change FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = CONCAT('synod', '_branch') AND column_name = 'priority';
PREPARE add_column FROM @change;
EXECUTE add_column;

ALTER TABLE synod_schema
    ADD COLUMN checksum_6 VARCHAR(64) NOT NULL DEFAULT '<checksum>',
    ADD COLUMN oldest_compatible_6 BIGINT NOT NULL DEFAULT 1;
