module synod.example/synod

go 1.27.0
