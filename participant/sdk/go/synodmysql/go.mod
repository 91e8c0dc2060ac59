module synod.example/synod/synodmysql

go 1.27.0

require (
	github.com/go-sql-driver/mysql v1.8.1
	synod.example/synod v0.1.0
)

require filippo.io/edwards25519 v1.1.0 // indirect

replace synod.example/synod => ../
