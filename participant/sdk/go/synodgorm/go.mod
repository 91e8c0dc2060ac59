module synod.example/synod/synodgorm

go 1.27.0

require (
	gorm.io/gorm v1.24.2
	synod.example/synod v0.1.0
)

require (
	github.com/jinzhu/inflection v1.0.0 // indirect
	github.com/jinzhu/now v1.1.4 // indirect
)

replace synod.example/synod => ../
