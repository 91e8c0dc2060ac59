// Replaces go.mod for the adapter on the oldest supported Go. `go mod tidy` does not work, because it ignores build constraints.
module synod-tests

go 1.22

require (
	github.com/gin-gonic/gin v1.8.1
	github.com/go-chi/chi/v5 v5.2.3
	github.com/jackc/pgx/v5 v5.7.2
	github.com/jmoiron/sqlx v1.4.0
	github.com/labstack/echo/v4 v4.10.2
	github.com/lib/pq v1.10.9
	google.golang.org/grpc v1.64.0
	google.golang.org/protobuf v1.33.0
	gorm.io/driver/mysql v1.4.4
	gorm.io/driver/postgres v1.4.6
	gorm.io/gorm v1.24.2
	synod.example/synod v0.1.0
	synod.example/synod/synodecho4 v0.1.0
	synod.example/synod/synodgin v0.1.0
	synod.example/synod/synodgorm v0.1.0
	synod.example/synod/synodgrpc v0.1.0
	synod.example/synod/synodmysql v0.1.0
	synod.example/synod/synodpgx v0.1.0
)

require (
	filippo.io/edwards25519 v1.1.0 // indirect
	github.com/gin-contrib/sse v0.1.0 // indirect
	github.com/go-playground/locales v0.14.0 // indirect
	github.com/go-playground/universal-translator v0.18.0 // indirect
	github.com/go-playground/validator/v10 v10.10.0 // indirect
	github.com/go-sql-driver/mysql v1.8.1 // indirect
	github.com/jackc/pgpassfile v1.0.0 // indirect
	github.com/jackc/pgservicefile v0.0.0-20240606120523-5a60cdf6a761 // indirect
	github.com/jackc/puddle/v2 v2.2.2 // indirect
	github.com/jinzhu/inflection v1.0.0 // indirect
	github.com/jinzhu/now v1.1.5 // indirect
	github.com/labstack/gommon v0.4.0 // indirect
	github.com/leodido/go-urn v1.2.1 // indirect
	github.com/mattn/go-colorable v0.1.13 // indirect
	github.com/mattn/go-isatty v0.0.17 // indirect
	github.com/pelletier/go-toml/v2 v2.0.1 // indirect
	github.com/ugorji/go/codec v1.2.7 // indirect
	github.com/valyala/bytebufferpool v1.0.0 // indirect
	github.com/valyala/fasttemplate v1.2.2 // indirect
	golang.org/x/crypto v0.31.0 // indirect
	golang.org/x/net v0.22.0 // indirect
	golang.org/x/sync v0.10.0 // indirect
	golang.org/x/sys v0.28.0 // indirect
	golang.org/x/text v0.21.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20240318140521-94a12d6c2237 // indirect
	gopkg.in/yaml.v2 v2.4.0 // indirect
)

replace (
	synod.example/synod => ../../../participant/sdk/go
	synod.example/synod/synodecho4 => ../../../participant/sdk/go/synodecho4
	synod.example/synod/synodgin => ../../../participant/sdk/go/synodgin
	synod.example/synod/synodgorm => ../../../participant/sdk/go/synodgorm
	synod.example/synod/synodgrpc => ../../../participant/sdk/go/synodgrpc
	synod.example/synod/synodmysql => ../../../participant/sdk/go/synodmysql
	synod.example/synod/synodpgx => ../../../participant/sdk/go/synodpgx
)
