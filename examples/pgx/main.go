// Writes an order and its task in one transaction.
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	cronoq "github.com/cronoq/cronoq/sdk-go"
	"github.com/jackc/pgx/v5"
)

func main() {
	ctx := context.Background()
	db, err := pgx.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close(ctx)

	// docs: outbox
	var order int
	var key string
	err = pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		err := tx.QueryRow(ctx, "INSERT INTO orders (item) VALUES ('tea') RETURNING id").Scan(&order)
		if err != nil {
			return err
		}
		task := cronoq.TaskSpec{Kind: "invoice", Payload: map[string]int{"order": order}}
		text, err := cronoq.OutboxText(task)
		if err != nil {
			return err
		}
		return tx.QueryRow(ctx, cronoq.OutboxSQL, text).Scan(&key)
	})
	// docs: end
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(order, key)
}
