package cronoq

import (
	"fmt"
	"log/slog"
	"reflect"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// What a worker declares about its kinds when it registers, and its one warning if that fails (WP-97).

const declarationsSince = 8

// AnyKind is a [Kind] with any payload and result types.
type AnyKind interface {
	Name() string
	isOfPool(pool string) bool
	declaration(codec Codec) (*pb.KindDeclaration, error)
}

// isOfPool takes a kind that names no pool for one of each pool that handles it.
func (k Kind[In, Out]) isOfPool(pool string) bool {
	return k.defaults.Pool == "" || k.defaults.Pool == or(pool, "default")
}

func (k Kind[In, Out]) declaration(codec Codec) (*pb.KindDeclaration, error) {
	message := &pb.KindDeclaration{Name: k.Name(), Description: optional(strings.ToValidUTF8(k.description, "\ufffd"))}
	var err error
	if options := k.defaults.declarable(); options != nil {
		message.Options, err = writeSpec(options, JSONCodec{})
	}
	if err == nil && !k.omitsSchemas {
		message.PayloadSchema, err = schemaText(reflect.TypeFor[In]())
	}
	if err == nil && !k.omitsSchemas {
		message.ResultSchema, err = writtenSchemaText(reflect.TypeFor[Out](), codec)
	}
	if err != nil {
		return nil, fmt.Errorf("kind %q: %w", k.Name(), err)
	}
	return message, nil
}

// declarable returns the options that a kind can declare, or nil if none of them is set.
func (o TaskOptions) declarable() *TaskSpec {
	spec := declarableOptions(o.spec()).spec()
	if reflect.ValueOf(spec).IsZero() {
		return nil
	}
	return &spec
}

func declarableOptions(spec TaskSpec) TaskOptions {
	return TaskOptions{
		Priority: spec.Priority, Timeout: spec.Timeout, DurationHint: spec.DurationHint, DeadlineIn: spec.DeadlineIn,
		ExpiresIn: spec.ExpiresIn, Delay: spec.Delay, MaxDelay: spec.MaxDelay, Retry: spec.Retry,
		Resources: nilIfNone(spec.Resources), Labels: nilIfNone(spec.Labels), Tags: nilIfNone(spec.Tags),
		Sequence: spec.Sequence, Supersede: spec.Supersede, HoldOnFailure: spec.HoldOnFailure,
	}
}

func nilIfNone[V any](pairs map[string]V) map[string]V {
	if len(pairs) == 0 {
		return nil
	}
	return pairs
}

// declarations belong to one start of a worker, and to its connection's goroutine.
type declarations struct {
	messages                 []*pb.KindDeclaration
	schedules                []*pb.RecurringRequest
	problems                 []string
	hasRegistered, hasWarned bool
}

func newDeclarations(kinds []AnyKind, options WorkerOptions) (d declarations) {
	for _, kind := range kinds {
		if options.NoDeclareKinds || !kind.isOfPool(options.Pool) {
			continue
		}
		if message, err := kind.declaration(options.Codec); err != nil {
			d.problems = append(d.problems, err.Error())
		} else {
			d.messages = append(d.messages, message)
		}
	}
	return d
}

// fill adds the declarations to the first message of a stream.
func (d *declarations) fill(register *pb.Register) {
	register.Declarations, register.Reconnect = d.messages, d.hasRegistered
	register.ScheduleDeclarations = d.schedules
}

// registered takes the server's acceptance of the worker.
func (d *declarations) registered(answer *pb.Registered, logger *slog.Logger) {
	d.hasRegistered = true
	if d.hasWarned {
		return
	}
	for _, refused := range answer.GetRefusedDeclarations() {
		d.problems = append(d.problems, fmt.Sprintf("kind %q: %s", refused.GetName(), refused.GetMessage()))
	}
	if len(d.messages) > 0 && answer.GetProtocolVersion() < declarationsSince {
		d.problems = append(d.problems, d.forAll("the server is too old to store kinds"))
	}
	if d.hasWarned = len(d.problems) > 0; d.hasWarned {
		logger.Warn("cronoq: declaring failed, so other programs' tasks may lack this worker's options",
			"reason", strings.Join(d.problems, "; "))
	}
}

// notRegistered drops the declarations if a stream ended as one does whose first message is too large.
func (d *declarations) notRegistered(err error) {
	if status.Code(err) != codes.ResourceExhausted || or(callError(err).Reason, ReasonTooLarge) != ReasonTooLarge {
		return
	}
	// Every server takes smaller ones.
	size := proto.Size(&pb.Register{Declarations: d.messages, ScheduleDeclarations: d.schedules})
	if size > messageRoom && len(d.schedules) > 0 {
		d.problems = append(d.problems, "the schedules exceed the message limit, and are not restored")
		d.schedules = nil
	} else if size > messageRoom {
		problem := fmt.Sprintf("the declarations (%d bytes) exceed the message limit", size)
		d.problems = append(d.problems, d.forAll(problem))
		d.messages = nil
	}
}

// forAll adds the kinds' names to a problem that concerns them all.
func (d *declarations) forAll(problem string) string {
	names := make([]string, len(d.messages))
	for i, message := range d.messages {
		names[i] = message.GetName()
	}
	return fmt.Sprintf("%s (not declared: %s)", problem, strings.Join(names, ", "))
}
