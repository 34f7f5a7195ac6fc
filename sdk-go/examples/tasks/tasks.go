// Package tasks defines the tasks that hello_worker runs, and submit_and_wait and pipeline submit.
package tasks

import "github.com/cronoq/cronoq/sdk-go"

// Order is the payload of Bill. Other languages send a JSON object with these fields.
type Order struct {
	Customer string `json:"customer"`
	Cents    int    `json:"cents"`
}

// Receipt is the result of Bill.
type Receipt struct {
	Customer string `json:"customer"`
	Cents    int    `json:"cents"`
	Attempt  int    `json:"attempt"`
}

// The kinds, with their payload and result types.
var (
	Greet  = cronoq.NewKind[string, string]("greet")
	Bill   = cronoq.NewKind[Order, Receipt]("bill")
	Count  = cronoq.NewKind[int, int]("count")
	Square = cronoq.NewKind[int, int]("square")
	Total  = cronoq.NewKind[struct{}, int]("total", cronoq.TaskOptions{Priority: cronoq.High})
)
