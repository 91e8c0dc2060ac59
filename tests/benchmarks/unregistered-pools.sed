# Ports the load generators to the SDKs from before pools were registered, for `./tests/compare --sdk --older`.

# Go
/\/synodmysql"/d
s|"synod.example/synod|"synod|
s/registered := .*/registered := plain/
s/Enlist(ctx, registered)/Enlist(ctx, registered, name)/
s/client.TransactWith(.*)/0, client.Transact(context.Background(), work))/

# Java
s/import example.synod/import synod/
s/RegisteredPool/EnlistingDataSource/
s/Synod.register(/new EnlistingDataSource(/
s/registered.enlist()/registered.getConnection()/
s/TransactionOptions.DEFAULTS.withMaxAttempts(20), //
