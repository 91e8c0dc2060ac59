# `sqlc generate` has written the two packages beside this file.
version: "2"
sql:
  - { engine: postgresql, schema: ledger.sql, queries: ledger.sql, gen: { go: { out: withpgx, sql_package: pgx/v5, omit_unused_structs: true } } }
  - { engine: postgresql, schema: ledger.sql, queries: ledger.sql, gen: { go: { out: withsql, omit_unused_structs: true } } }
