package main

import (
	"encoding/json"
	"go/version"
	"os"
	"runtime"
	"runtime/debug"
	"strings"
)

// modules maps the guide's names of libraries to their modules. Generated code and the standard library have none.
type modules map[string]string

var modulesByName = map[string]modules{
	"pgx":   {"pgx": "github.com/jackc/pgx/v5", "sqlc": ""},
	"pq":    {"lib/pq": "github.com/lib/pq", "sqlc": ""},
	"mysql": {"go-sql-driver/mysql": "github.com/go-sql-driver/mysql"},
	"gorm":  {"GORM": "gorm.io/gorm"},
	"sqlx":  {"sqlx": "github.com/jmoiron/sqlx"},
	"ent":   {"ent": "entgo.io/ent"},

	"":      {"net/http": "", "gRPC": "google.golang.org/grpc"},
	"chi":   {"chi": "github.com/go-chi/chi/v5"},
	"echo4": {"echo": "github.com/labstack/echo/v4"},
	"echo5": {"echo": "github.com/labstack/echo/v5"},
	"gin":   {"gin": "github.com/gin-gonic/gin"},
}

func printVersions(library, router string) {
	other := modulesByName[router].versions()
	other["Go"] = strings.TrimPrefix(version.Lang(runtime.Version()), "go")
	json.NewEncoder(os.Stdout).Encode(map[string]any{"database": modulesByName[library].versions(), "other": other})
}

func (m modules) versions() map[string]string {
	build, _ := debug.ReadBuildInfo()
	linked := map[string]string{}
	for _, dependency := range build.Deps {
		linked[dependency.Path] = strings.TrimPrefix(dependency.Version, "v")
	}
	versions := map[string]string{}
	for name, path := range m {
		versions[name] = linked[path]
	}
	return versions
}
