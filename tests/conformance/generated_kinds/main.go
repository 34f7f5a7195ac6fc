// Handles the kinds of pool "go", or with "call" calls the other pools' through definitions.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"time"

	cronoq "github.com/cronoq/cronoq/sdk-go"

	"program/awkward"
	"program/python"
	"program/rust"
	"program/typescript"
)

type Status string

func (Status) Enum() []any { return []any{Status("open"), Status("paid")} }

type Address struct {
	City string `json:"city"`
}

type Line struct {
	Sku  string  `json:"sku"`
	Note *string `json:"note,omitempty"`
}

type Order struct {
	ID      int64     `json:"id"`
	At      time.Time `json:"at"`
	Status  Status    `json:"status"`
	Address Address   `json:"address"`
	Lines   []Line    `json:"lines"`
	Seal    []byte    `json:"seal"`
	Coupon  *string   `json:"coupon,omitempty"`
}

type Receipt struct {
	NextID int64     `json:"next_id"`
	Due    time.Time `json:"due"`
	Status Status    `json:"status"`
	City   string    `json:"city"`
	Lines  []Line    `json:"lines"`
	Seal   []byte    `json:"seal"`
}

type Drawing struct {
	Shape  json.RawMessage `json:"shape"`
	Anchor [2]any          `json:"anchor"`
	Counts map[string]int  `json:"counts"`
	Parts  []Drawing       `json:"parts"`
}

type Draw struct {
	Drawing Drawing `json:"drawing"`
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func work(endpoint string) error {
	worker := must(cronoq.NewWorker(cronoq.WorkerOptions{Endpoint: endpoint, Pool: "go"}))
	pool := cronoq.TaskOptions{Pool: "go"}
	cronoq.NewKind[Order, Receipt]("ship", pool).Handle(worker, func(_ context.Context, order Order) (Receipt, error) {
		city := order.Address.City
		if order.Coupon != nil {
			city = *order.Coupon
		}
		return Receipt{order.ID + 1, order.At.Add(time.Hour), order.Status, city, order.Lines, order.Seal}, nil
	})
	cronoq.NewKind[Draw, Drawing]("draw", pool).Handle(worker, func(_ context.Context, draw Draw) (Drawing, error) {
		return draw.Drawing, nil
	})
	return worker.RunForever()
}

// takeOver handles a kind of another language through its generated definition.
func takeOver(endpoint string) error {
	worker := must(cronoq.NewWorker(cronoq.WorkerOptions{Endpoint: endpoint, Pool: "python"}))
	python.Draw.Handle(worker, func(_ context.Context, draw python.DrawArguments) (python.Drawing, error) {
		return draw.Drawing, nil
	})
	return worker.RunForever()
}

func run[In, Out any](client *cronoq.Client, kind cronoq.Kind[In, Out], payload In) Out {
	ctx := context.Background()
	return must(must(kind.Submit(ctx, client, payload)).Result(ctx))
}

func draw[In, Out any](client *cronoq.Client, kind cronoq.Kind[In, Out], sample string) {
	var payload In
	must(0, json.Unmarshal([]byte(sample), &payload))
	fmt.Printf("%s\n", must(json.Marshal(run(client, kind, payload))))
}

func report(id int64, due time.Time, status any, city string, first, second Line, seal []byte) {
	note := func(line Line) string {
		if line.Note == nil {
			return line.Sku + ":-"
		}
		return line.Sku + ":" + *line.Note
	}
	fmt.Printf("%d %d %s %s %s,%s %x\n", id, due.UnixMilli(), status, city, note(first), note(second), seal)
}

func call(client *cronoq.Client, sample string) {
	const id = 9_007_199_254_740_993
	at, seal := time.UnixMilli(1_772_368_245_123), []byte{0, 255}
	p := run(client, python.Ship, python.ShipArguments{
		ID: id, At: at, Status: python.StatusPaid, Address: python.Address{City: "Köln"}, Seal: seal,
		Lines: []python.Line{{Sku: "a", Note: new("gift")}, {Sku: "b"}},
	})
	report(p.NextID, p.Due, p.Status, p.City, Line(p.Lines[0]), Line(p.Lines[1]), p.Seal)
	t := run(client, typescript.Ship, typescript.Order{
		ID: id, At: at, Status: typescript.StatusPaid, Address: typescript.Address{City: "Köln"}, Seal: seal,
		Lines: []typescript.Line{{Sku: "a", Note: new("gift")}, {Sku: "b"}},
	})
	report(t.NextID, t.Due, t.Status, t.City, Line(t.Lines[0]), Line(t.Lines[1]), t.Seal)
	r := run(client, rust.Ship, rust.Order{
		ID: id, At: at, Status: rust.StatusPaid, Address: rust.Address{City: "Köln"}, Seal: seal,
		Lines: []rust.Line{{Sku: "a", Note: new("gift")}, {Sku: "b"}},
	})
	report(r.NextID, r.Due, r.Status, r.City, Line(r.Lines[0]), Line(r.Lines[1]), r.Seal)
	draw(client, python.Draw, sample)
	draw(client, typescript.Draw, sample)
	draw(client, rust.Draw, sample)
}

// forward checks that base64 in a union is sent on as bytes, and that text and null stay.
func forward() {
	const form = `{"to":[{"op":"locker","pin":%s},{"op":"door","more":{"name":"abcd"},"floor":null}]}`
	codec := cronoq.JSONCodec{Strict: true}
	for sent, want := range map[string]string{`"AP8="`: "[0,255]", `""`: "[]"} {
		var parcel awkward.ParcelPayload
		must(0, codec.Decode(fmt.Appendf(nil, form, sent), "application/json;bytes=base64", &parcel))
		if got, _, err := codec.Encode(parcel); string(got) != fmt.Sprintf(form, want) {
			log.Fatalf("forwarded %s: %v", got, err)
		}
	}
}

// refuseUnknown checks that a generated enum takes only its values.
func refuseUnknown() {
	for _, codec := range []cronoq.Codec{cronoq.JSONCodec{}, cronoq.MsgpackCodec{}} {
		for status, isKnown := range map[string]bool{"paid": true, "lost": false} {
			payload, contentType, err := codec.Encode(map[string]string{"status": status})
			must(0, err)
			if err := codec.Decode(payload, contentType, new(python.Receipt)); (err == nil) != isKnown {
				log.Fatalf("%T read the status %s: %v", codec, status, err)
			}
		}
	}
}

func main() {
	endpoint := os.Getenv("CRONOQ_ENDPOINT")
	switch os.Args[1] {
	case "take-over":
		must(0, takeOver(endpoint))
		return
	case "work":
		must(0, work(endpoint))
		return
	}
	client := must(cronoq.NewClient(cronoq.ClientOptions{Endpoint: endpoint}))
	defer client.Close()
	forward()
	refuseUnknown()
	call(client, os.Args[2])
}
