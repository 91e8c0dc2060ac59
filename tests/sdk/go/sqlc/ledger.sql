CREATE TABLE ledger (id TEXT PRIMARY KEY);

-- name: Save :one
INSERT INTO ledger (id) VALUES ($1) RETURNING id;
