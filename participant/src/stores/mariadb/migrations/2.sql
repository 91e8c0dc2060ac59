-- The highest fencing token that each lock has shown here.
CREATE TABLE IF NOT EXISTS synod_fence (
    name VARBINARY(1024) NOT NULL PRIMARY KEY,
    token BIGINT NOT NULL
) ENGINE = InnoDB;
