package cronoq

import (
	"context"
	"encoding/json"
	"os"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The part of a client that manages kinds, and the pools and resources that a program declares. A server
// without kinds answers each of these calls with ErrUnsupported.

// KindRef names a kind in a pool. An empty Pool is the server's default.
type KindRef struct {
	Pool string
	Name string
}

// KindInfo is a kind of one pool: its declaration, if it has one, and its current state.
type KindInfo struct {
	KindRef
	// Declared is true if it has a declaration.
	Declared bool
	// Description says what the task does.
	Description string
	// Options are the defaults of its tasks.
	Options TaskOptions
	// PayloadSchema and ResultSchema are JSON Schemas, or nil. A listing has them only if asked.
	PayloadSchema, ResultSchema json.RawMessage
	// DeclaredBy is the worker or program that last changed the declaration, and SDK its SDK.
	DeclaredBy, SDK string
	// DeclaredAt is when the declaration last changed.
	DeclaredAt time.Time
	// Workers counts the connected workers that take it.
	Workers uint64
	// Waiting counts its tasks that are ready and have not started.
	Waiting uint64
	// WaitingHidden reports that Waiting is 0 only because the credential is bound to a tenant.
	WaitingHidden bool
	// Paused is true while its tasks do not start.
	Paused bool
	// Warning is set if it is neither declared nor served. It names a similar kind, or another pool.
	// It is also set if the kind has options, but its workers declare it without any.
	Warning string
}

// KindQuery selects kinds for [Client.ListKinds].
type KindQuery struct {
	PageQuery
	// Schemas includes the schemas.
	Schemas bool
}

// ListKinds lists the kinds that are declared, paused, served or waiting, by pool and name; iterate over
// its All.
func (c *Client) ListKinds(query KindQuery) *Pages[KindInfo] {
	return &Pages[KindInfo]{caller: c.caller, fetch: func(ctx context.Context, after string) ([]KindInfo, namedPage, error) {
		size, err := countOf("list kinds: page size", query.PageSize)
		if err != nil {
			return nil, nil, err
		}
		request := &pb.ListKindsRequest{
			After: after, Limit: size, Pool: query.Pool, Text: query.Text, Schemas: query.Schemas,
		}
		page, err := call(ctx, c.caller, "list kinds", c.caller.admin.ListKinds, request, true)
		return each(page.GetKinds(), readKind), page, err
	}}
}

// Kind returns one kind with its schemas. An unknown one has a Warning.
func (c *Client) Kind(ctx context.Context, target KindRef) (KindInfo, error) {
	request := &pb.KindRef{Pool: target.Pool, Name: target.Name}
	answer, err := call(ctx, c.caller, "kind", c.caller.admin.GetKind, request, true)
	if err != nil {
		return KindInfo{}, err
	}
	return readKind(answer), nil
}

// PauseKind starts no more tasks of a kind; they are admitted and wait, and running ones finish.
func (c *Client) PauseKind(ctx context.Context, target KindRef) error {
	request := &pb.PauseKindRequest{Pool: target.Pool, Name: target.Name, Paused: true}
	_, err := call(ctx, c.caller, "pause kind", c.caller.admin.PauseKind, request, true)
	return err
}

// ResumeKind starts tasks of a paused kind again.
func (c *Client) ResumeKind(ctx context.Context, target KindRef) error {
	request := &pb.PauseKindRequest{Pool: target.Pool, Name: target.Name}
	_, err := call(ctx, c.caller, "resume kind", c.caller.admin.PauseKind, request, true)
	return err
}

// RemoveKind removes a kind's declaration, and keeps its tasks and its pause. True if it had one.
func (c *Client) RemoveKind(ctx context.Context, target KindRef) (bool, error) {
	request := &pb.KindRef{Pool: target.Pool, Name: target.Name}
	answer, err := call(ctx, c.caller, "remove kind", c.caller.admin.RemoveKind, request, true)
	return answer.GetRemoved(), err
}

// DeclareKinds declares kinds in a pool, all or none, as a worker does when it starts. It returns the
// names of those that were new or changed, and fails with ErrInvalidField if one names another pool.
func (c *Client) DeclareKinds(ctx context.Context, pool string, kinds ...AnyKind) ([]string, error) {
	host, _ := os.Hostname()
	request := &pb.DeclareKindsRequest{Pool: pool, DeclaredBy: host, Sdk: "go/" + Version}
	for _, kind := range kinds {
		if !kind.isOfPool(pool) {
			return nil, invalidField("pool", "kind %q belongs to another pool", kind.Name())
		}
		declaration, err := kind.declaration(c.caller.options.Codec)
		if err != nil {
			return nil, err
		}
		request.Kinds = append(request.Kinds, declaration)
	}
	answer, err := call(ctx, c.caller, "declare kinds", c.caller.admin.DeclareKinds, request, true)
	return answer.GetChanged(), err
}

// PoolSpec is a pool, with the settings of [[pools]] in the server's file. An unset one has its default.
type PoolSpec struct {
	Name string
	// Min is the fewest slots that the autoscaler recommends, and Max the most that are in use.
	Min, Max *uint32
	// MaxPending limits the pending tasks.
	MaxPending *uint32
	// Overflow is what a full queue does: "wait", "reject", "shed_lowest" or "shed_oldest".
	Overflow string
	// LeaseTTL is the time without a heartbeat after which a lease is lost.
	LeaseTTL *time.Duration
	// Retry is the retry policy of its tasks.
	Retry *RetryPolicy
	// FairShare makes tenants share a priority class by their TenantWeights; others weigh 1.
	FairShare     *bool
	TenantWeights map[string]float64
	// MaxSlotsPerWorker limits the slots that one worker is granted.
	MaxSlotsPerWorker *uint32
}

// ResourceSpec is a resource: a semaphore if it has Permits, and a token bucket if it has Rate.
type ResourceSpec struct {
	Name string
	// Permits is how much may be held at a time.
	Permits *uint32
	// Rate is the tokens that are refilled per second, up to Burst.
	Rate  *float64
	Burst *uint32
	// PerValue counts each value (name:value) separately.
	PerValue bool
}

// Capacity is the pools and resources of [Client.DeclareCapacity]. Those that it does not name stay.
type Capacity struct {
	// Each of Pools and Resources is created, or replaces its earlier declaration.
	Pools     []PoolSpec
	Resources []ResourceSpec
	// RemovePools and RemoveResources name declarations to remove.
	RemovePools, RemoveResources []string
	// KeepExisting replaces no earlier declaration, and warns of each that differs.
	KeepExisting bool
}

// CapacityChanges is the outcome of [Client.DeclareCapacity].
type CapacityChanges struct {
	// Pools and Resources name those that were created, changed or removed.
	Pools, Resources []string
	// Warnings name each declaration that is not in effect, and why.
	Warnings []string
}

// DeclareCapacity declares pools and resources, all or none; it needs the role admin. The server's file
// takes precedence, and an operator's resizes and pauses stay.
func (c *Client) DeclareCapacity(ctx context.Context, capacity Capacity) (CapacityChanges, error) {
	request := &pb.DeclareCapacityRequest{
		RemovePools: capacity.RemovePools, RemoveResources: capacity.RemoveResources, KeepExisting: capacity.KeepExisting,
	}
	for _, pool := range capacity.Pools {
		message := &pb.PoolDeclaration{
			Name: pool.Name, Min: pool.Min, Max: pool.Max, MaxPending: pool.MaxPending,
			Overflow: optional(pool.Overflow), LeaseTtlS: secondsPtr(pool.LeaseTTL),
			FairShare: pool.FairShare, TenantWeights: pool.TenantWeights, MaxSlotsPerWorker: pool.MaxSlotsPerWorker,
		}
		if pool.Retry != nil {
			if _, err := countOf("pool "+pool.Name+": retry: max attempts", pool.Retry.MaxAttempts); err != nil {
				return CapacityChanges{}, err
			}
			message.Retry = writeRetry(pool.Retry)
		}
		request.Pools = append(request.Pools, message)
	}
	for _, resource := range capacity.Resources {
		request.Resources = append(request.Resources, &pb.ResourceDeclaration{
			Name: resource.Name, Permits: resource.Permits, Rate: resource.Rate, Burst: resource.Burst,
			PerValue: resource.PerValue,
		})
	}
	answer, err := call(ctx, c.caller, "declare capacity", c.caller.admin.DeclareCapacity, request, true)
	return CapacityChanges{answer.GetChangedPools(), answer.GetChangedResources(), answer.GetWarnings()}, err
}

func readKind(kind *pb.KindInfo) KindInfo {
	record := kind.GetDeclaration()
	info := KindInfo{
		Pool: kind.GetPool(), Name: kind.GetName(),
		Declared: record != nil, Description: record.GetDescription(),
		DeclaredBy: kind.GetDeclaredBy(), SDK: kind.GetSdk(), DeclaredAt: instantPtr(kind.DeclaredUnixNs),
		Workers: kind.GetWorkers(), Waiting: kind.GetWaiting(), Paused: kind.GetPaused(), Warning: kind.GetWarning(),
		WaitingHidden: kind.GetWaitingHidden(),
	}
	if options := record.GetOptions(); options != nil {
		info.Options = declarableOptions(readSpec(options))
	}
	if schema := record.GetPayloadSchema(); schema != "" {
		info.PayloadSchema = json.RawMessage(schema)
	}
	if schema := record.GetResultSchema(); schema != "" {
		info.ResultSchema = json.RawMessage(schema)
	}
	return info
}
