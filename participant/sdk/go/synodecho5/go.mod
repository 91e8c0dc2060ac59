module synod.example/synod/synodecho5

go 1.27.0

require (
	github.com/labstack/echo/v5 v5.3.1
	synod.example/synod v0.1.0
)

replace synod.example/synod => ../
