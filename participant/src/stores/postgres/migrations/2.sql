-- The highest fencing token that each lock has shown here.
CREATE TABLE synod_fence (
    name BYTEA PRIMARY KEY,
    token BIGINT NOT NULL
);
