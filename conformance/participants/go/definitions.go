package main

import (
	"context"
	"strings"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
)

// The typed definitions of conformance/PROTOCOL.md, and the commands for kinds.

type shipment struct {
	ID int64     `json:"id"`
	At time.Time `json:"at"`
}

var definitions = map[string]cronoq.Kind[shipment, string]{
	"first": cronoq.NewKind[shipment, string]("ship", cronoq.TaskOptions{
		Priority: cronoq.High, Timeout: new(30 * time.Second), Retry: &cronoq.RetryPolicy{MaxAttempts: 1},
		Resources: map[string]uint32{"gpu": 2}, Tags: map[string]string{"team": "shop"}, Tenant: "acme",
	}).Describe("Ships an order."),
	"second": cronoq.NewKind[shipment, string]("ship", cronoq.TaskOptions{Timeout: new(time.Minute)}),
	"plain":  cronoq.NewKind[shipment, string]("ship", cronoq.TaskOptions{Pool: "default"}),
	"mail":   cronoq.NewKind[shipment, string]("ship", cronoq.TaskOptions{Pool: "mail", Timeout: new(5 * time.Second)}),
	"unknown_resource": cronoq.NewKind[shipment, string]("broken", cronoq.TaskOptions{
		Resources: map[string]uint32{"absent": 1},
	}),
	"large": cronoq.NewKind[shipment, string]("large").Describe(strings.Repeat("x", 100_000)),
}

// handleDefinitions gives each definition a handler that returns the definition's name.
func handleDefinitions(worker *cronoq.Worker, names []string) {
	for _, name := range names {
		definitions[name].Handle(worker, func(context.Context, shipment) (string, error) { return name, nil })
	}
}

func specOfDefinition(name string) cronoq.TaskSpec {
	return definitions[name].Spec(shipment{ID: 1, At: time.Unix(0, 0).UTC()})
}

func (r request) kind() cronoq.KindRef { return cronoq.KindRef{Pool: r.Pool, Name: r.Name} }

func encodeKind(kind cronoq.KindInfo) object {
	return object{
		"pool": kind.Pool, "name": kind.Name, "declared": kind.Declared, "description": kind.Description,
		"options":        encodeSpec(cronoq.NewKind[struct{}, any]("", kind.Options).Spec(struct{}{})),
		"payload_schema": string(kind.PayloadSchema), "result_schema": string(kind.ResultSchema),
		"sdk": kind.SDK, "declared_at": encodeInstant(kind.DeclaredAt), "workers": kind.Workers,
		"waiting": kind.Waiting, "paused": kind.Paused, "warning": kind.Warning,
	}
}

func getKind(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	kind, err := client.Kind(ctx, from.kind())
	return object{"kind": encodeKind(kind)}, err
}

func listKinds(ctx context.Context, client *cronoq.Client, _ request) (object, error) {
	kinds := []object{}
	for kind, err := range client.ListKinds(cronoq.KindQuery{PageSize: 1}).All(ctx) {
		if err != nil {
			return nil, err
		}
		kinds = append(kinds, encodeKind(kind))
	}
	return object{"kinds": kinds}, nil
}

func pauseKind(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	return nil, client.PauseKind(ctx, from.kind())
}

func resumeKind(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	return nil, client.ResumeKind(ctx, from.kind())
}

func removeKind(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	removed, err := client.RemoveKind(ctx, from.kind())
	return object{"changed": removed}, err
}

func declareKinds(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	var kinds []cronoq.AnyKind
	for _, name := range from.Definitions {
		kinds = append(kinds, definitions[name])
	}
	changed, err := client.DeclareKinds(ctx, from.Pool, kinds...)
	return object{"changed": changed}, err
}

func declareCapacity(ctx context.Context, client *cronoq.Client, from request) (object, error) {
	done, err := client.DeclareCapacity(ctx, cronoq.Capacity{
		Pools: from.NewPools, Resources: from.NewResources, KeepExisting: from.KeepExisting,
	})
	return object{"pools": done.Pools, "resources": done.Resources, "warnings": done.Warnings}, err
}
