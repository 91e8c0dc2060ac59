module synod.example/synod/synodmysql

go 1.22

require (
	github.com/go-sql-driver/mysql v1.6.0
	synod.example/synod v0.0.0
)

replace synod.example/synod => ../
