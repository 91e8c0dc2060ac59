package main

import (
	"math/rand/v2"
	"slices"
	"time"
)

// side identifies one of the two services.
type side int

const (
	east side = iota
	west
	sideCount
)

const (
	fewAccounts = 10
	allAccounts = 1000
	itemCount   = 30
	cartSize    = 3
	hotAccount  = 0
)

// transaction is a client's request to the service that initiates it.
type transaction struct {
	initiator side
	changes   []change
}

// pattern returns a client's next transaction. Clients are numbered from 0.
type pattern func(client int) transaction

var patterns = map[string]pattern{
	"bank":                func(int) transaction { return randomTransfer(rand.N(sideCount), fewAccounts) },
	"bank-ordered":        func(int) transaction { return randomTransfer(east, fewAccounts) },
	"uncontended":         func(int) transaction { return randomTransfer(rand.N(sideCount), allAccounts) },
	"uncontended-ordered": func(int) transaction { return randomTransfer(east, allAccounts) },
	"cart":                func(client int) transaction { return cart(client, randomItems()) },
	"cart-ordered": func(client int) transaction {
		items := randomItems()
		slices.Sort(items)
		return cart(client, items)
	},
	"hot-row": func(client int) transaction { return transfer(east, client, hotAccount) },
	"slow-holder": func(client int) transaction {
		txn := transfer(east, client, hotAccount)
		if client == 0 {
			txn.changes[1].Hold = time.Second
		}
		return txn
	},
	"slow-database": func(client int) transaction {
		txn := transfer(east, client, client)
		txn.changes[0].Hold = 200 * time.Millisecond
		return txn
	},
	// Opens connections in all pools, and never waits for a row.
	"warm-up": func(client int) transaction { return transfer(rand.N(sideCount), client, client) },
	// The same for small pools, which transfers in both directions would deadlock.
	"warm-up-ordered": func(client int) transaction { return transfer(east, client, client) },
}

// transfer debits an account of the initiator, and then credits an account of the other service.
func transfer(initiator side, from, to int) transaction {
	return transaction{initiator, []change{{Account: from, Amount: -1}, {IsRemote: true, Account: to, Amount: 1}}}
}

func randomTransfer(initiator side, accountCount int) transaction {
	return transfer(initiator, rand.N(accountCount), rand.N(accountCount))
}

// cart updates the client's own row in east, and then calls west once for each item.
func cart(client int, items []int) transaction {
	changes := []change{{Account: client, Amount: len(items)}}
	for _, item := range items {
		changes = append(changes, change{IsRemote: true, Account: item, Amount: -1})
	}
	return transaction{east, changes}
}

func randomItems() []int { return rand.Perm(itemCount)[:cartSize] }
