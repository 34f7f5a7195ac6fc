package cronoq

import (
	"bytes"
	"maps"
	"math"
	"strings"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// How the SDK's values stand on the wire, in both directions. Filling a message sets only what the
// caller set.

func secondsOf(duration time.Duration) float64 { return duration.Seconds() }

func secondsPtr(duration *time.Duration) *float64 {
	if duration == nil {
		return nil
	}
	return new(duration.Seconds())
}

// durationOf reads seconds of the wire. It clamps them and reads NaN as zero, since Go leaves open
// what converting a number out of range yields.
func durationOf(seconds float64) time.Duration {
	nanoseconds := math.Round(seconds * float64(time.Second))
	if nanoseconds >= math.MaxInt64 {
		return math.MaxInt64
	}
	if nanoseconds >= 0 {
		return time.Duration(nanoseconds)
	}
	return 0
}

func durationPtr(seconds *float64) *time.Duration {
	if seconds == nil {
		return nil
	}
	return new(durationOf(*seconds))
}

func unixNs(at time.Time) *int64 {
	if at.IsZero() {
		return nil
	}
	return new(int64(at.Sub(time.Unix(0, 0)))) // Sub saturates where UnixNano wraps around.
}

// The wire's instants are nanoseconds; what lies beyond these would wrap around to another time.
var (
	firstInstant = time.Unix(0, math.MinInt64)
	lastInstant  = time.Unix(0, math.MaxInt64)
)

// checkInstants rejects non-zero instants that the wire cannot represent.
func checkInstants(of string, instants ...time.Time) error {
	for _, at := range instants {
		if !at.IsZero() && (at.Before(firstInstant) || at.After(lastInstant)) {
			return failure(ErrInvalidField, "%s: the year %d is out of range", of, at.Year())
		}
	}
	return nil
}

// countOf returns a number as the wire holds it.
func countOf(name string, count int) (uint32, error) {
	if count < 0 || int64(count) > math.MaxUint32 {
		return 0, failure(ErrInvalidField, "%s: %d is out of range", name, count)
	}
	return uint32(count), nil
}

func instantOf(unixNs int64) time.Time { return time.Unix(0, unixNs).UTC() }

func instantPtr(unixNs *int64) time.Time {
	if unixNs == nil {
		return time.Time{}
	}
	return instantOf(*unixNs)
}

func writeRef(ref TaskRef) *pb.TaskRef {
	if ref.Key != "" {
		return &pb.TaskRef{Ref: &pb.TaskRef_Key{Key: ref.Key}}
	}
	return &pb.TaskRef{Ref: &pb.TaskRef_Id{Id: ref.ID}}
}

func readRef(ref *pb.TaskRef) TaskRef { return TaskRef{ID: ref.GetId(), Key: ref.GetKey()} }

// writePayload lets the spec's content type replace the codec's, but not the transforms that it applied.
func writePayload(message *pb.TaskSpec, spec *TaskSpec, codec Codec) error {
	message.ContentType = spec.ContentType
	plain, _, isTransformed := strings.Cut(spec.ContentType, transformMark)
	stored, isBytes := spec.Payload.([]byte)
	if spec.Payload == nil || (isBytes && (isTransformed || (spec.HadNoPayload && stored == nil))) {
		message.Payload = bytes.Clone(stored) // Read from the server, with its transforms applied.
		return nil
	}
	payload, contentType, err := encodeOwned(codec, spec.Payload)
	if err != nil {
		return payloadError(err)
	}
	if !isBytes && areOtherFormats(plain, contentType) {
		plain = "" // It is the type of a payload that this value has replaced.
	} else if !isBytes {
		warnIfLabelledAsBytes(plain, contentType)
		plain = withParametersOf(spec.Payload, plain, contentType)
	}
	message.Payload, message.ContentType = payload, or(plain, contentType)
	if at := strings.Index(contentType, transformMark); at >= 0 && plain != "" {
		message.ContentType += contentType[at:]
	}
	return nil
}

// writeSpec validates a spec and copies it into a message. The message shares no memory with the spec,
// since it may be sent after the call has returned at its deadline.
func writeSpec(spec *TaskSpec, codec Codec) (*pb.TaskSpec, error) {
	of := "task of kind \"" + spec.Kind + "\""
	if err := checkInstants(of, spec.DeadlineAt, spec.StartAt, spec.NotBefore); err != nil {
		return nil, err
	}
	message := &pb.TaskSpec{
		Kind: spec.Kind, Pool: spec.Pool, Key: spec.Key, Tenant: spec.Tenant,
		Priority: pb.Priority(spec.Priority), OnMiss: pb.MissPolicy(spec.OnMiss),
		DeadlineInS: secondsPtr(spec.DeadlineIn), DeadlineUnixNs: unixNs(spec.DeadlineAt),
		StartInS: secondsPtr(spec.StartIn), StartUnixNs: unixNs(spec.StartAt),
		ToleranceS: secondsPtr(spec.Tolerance), DurationHintS: secondsPtr(spec.DurationHint),
		TimeoutS: secondsPtr(spec.Timeout), DelayS: secondsPtr(spec.Delay),
		NotBeforeUnixNs: unixNs(spec.NotBefore), ExpiresInS: secondsPtr(spec.ExpiresIn),
		Resources: maps.Clone(spec.Resources), Tags: maps.Clone(spec.Tags),
		Labels: maps.Clone(spec.Labels), TraceContext: maps.Clone(spec.TraceContext),
		Sequence: spec.Sequence, Supersede: pb.Supersede(spec.Supersede),
		MaxDelayS: secondsPtr(spec.MaxDelay), HoldOnFailure: spec.HoldOnFailure,
	}
	if err := writePayload(message, spec, codec); err != nil {
		return nil, err
	}
	if retry := spec.Retry; retry != nil {
		if _, err := countOf(of+": retry: max attempts", retry.MaxAttempts); err != nil {
			return nil, err
		}
		message.Retry = writeRetry(retry)
	}
	for _, dep := range spec.Deps {
		edge := &pb.Dep{Target: writeRef(dep.Target), Cond: pb.EdgeCond(dep.Cond)}
		message.Deps = append(message.Deps, edge)
	}
	if err := validateTask(message); err != nil {
		return nil, err
	}
	return message, nil
}

// writeRetry takes a policy whose MaxAttempts is in range.
func writeRetry(retry *RetryPolicy) *pb.RetryPolicy {
	return &pb.RetryPolicy{
		MaxAttempts: uint32(retry.MaxAttempts), InitialBackoffS: secondsOf(retry.InitialBackoff),
		Multiplier: retry.Multiplier, MaxBackoffS: secondsOf(retry.MaxBackoff),
		Jitter: retry.Jitter == nil || *retry.Jitter, InheritJitter: retry.Jitter == nil,
	}
}

// readTemplate is readSpec for a spec that may be sent again.
func readTemplate(message *pb.TaskSpec) TaskSpec {
	spec := readSpec(message)
	if len(message.GetPayload()) == 0 && spec.ContentType == "" {
		spec.Payload, spec.HadNoPayload = []byte(nil), true
	}
	return spec
}

// readSpec returns a spec as the server keeps it; the payload stays bytes.
func readSpec(message *pb.TaskSpec) TaskSpec {
	spec := TaskSpec{
		Kind: message.GetKind(), Payload: message.GetPayload(),
		ContentType: message.GetContentType(), Pool: message.GetPool(),
		Priority: Priority(message.GetPriority()), Key: message.GetKey(),
		DeadlineIn: durationPtr(message.DeadlineInS), DeadlineAt: instantPtr(message.DeadlineUnixNs),
		StartIn: durationPtr(message.StartInS), StartAt: instantPtr(message.StartUnixNs),
		Tolerance: durationPtr(message.ToleranceS), OnMiss: MissPolicy(message.GetOnMiss()),
		DurationHint: durationPtr(message.DurationHintS), Timeout: durationPtr(message.TimeoutS),
		Resources: message.GetResources(), Tags: message.GetTags(), Labels: message.GetLabels(),
		Tenant: message.GetTenant(), TraceContext: message.GetTraceContext(),
		Delay: durationPtr(message.DelayS), NotBefore: instantPtr(message.NotBeforeUnixNs),
		ExpiresIn: durationPtr(message.ExpiresInS), Sequence: message.GetSequence(),
		Supersede: Supersede(message.GetSupersede()), MaxDelay: durationPtr(message.MaxDelayS),
		HoldOnFailure: message.GetHoldOnFailure(),
	}
	if retry := message.GetRetry(); retry != nil {
		spec.Retry = &RetryPolicy{
			MaxAttempts: int(retry.GetMaxAttempts()), InitialBackoff: durationOf(retry.GetInitialBackoffS()),
			Multiplier: retry.GetMultiplier(), MaxBackoff: durationOf(retry.GetMaxBackoffS()),
		}
		if !retry.GetInheritJitter() {
			spec.Retry.Jitter = new(retry.GetJitter())
		}
	}
	for _, dep := range message.GetDeps() {
		cond := or(EdgeCond(dep.GetCond()), OnSuccess)
		spec.Deps = append(spec.Deps, Dep{Target: readRef(dep.GetTarget()), Cond: cond})
	}
	return spec
}

func writeStatuses(statuses []TaskStatus) []pb.TaskStatus {
	written := make([]pb.TaskStatus, len(statuses))
	for index, status := range statuses {
		written[index] = pb.TaskStatus(status)
	}
	return written
}

func writeFilter(wanted TaskFilter) *pb.TaskFilter {
	return &pb.TaskFilter{
		Pools: wanted.Pools, Statuses: writeStatuses(wanted.Statuses), Kinds: wanted.Kinds,
		Keys: wanted.Keys, Tags: wanted.Tags, Tenants: wanted.Tenants, Schedule: wanted.Schedule,
		Text: wanted.Text, Signature: wanted.Signature, Resource: wanted.Resource, Sequence: wanted.Sequence,
		EndedSinceUnixNs: unixNs(wanted.EndedSince), EndedBeforeUnixNs: unixNs(wanted.EndedBefore),
		WithoutTenant: wanted.WithoutTenant, ExcludedShards: wanted.ExcludedShards,
	}
}

func readResult(message *pb.TaskResult) TaskResult {
	return TaskResult{
		ID: message.GetId(), Status: TaskStatus(message.GetStatus()), Output: message.Output,
		ContentType: message.GetContentType(), Message: message.GetMessage(),
		OutputAvailable: message.GetOutputAvailable(), SupersededBy: message.GetSupersededBy(),
		Failure: readFailure(message.GetFailure()),
	}
}

func readProgress(message *pb.Progress) *Progress {
	if message == nil {
		return nil
	}
	return &Progress{Data: message.GetData(), Fraction: message.Fraction}
}

func readInfo(message *pb.TaskInfo) TaskInfo {
	return TaskInfo{
		ID: message.GetId(), Status: TaskStatus(message.GetStatus()), Pool: message.GetPool(),
		Kind: message.GetKind(), Key: message.GetKey(), Attempt: int(message.GetAttempt()),
		MaxAttempts: int(message.GetMaxAttempts()), CreatedAt: instantPtr(message.CreatedUnixNs),
		StartedAt: instantPtr(message.StartedUnixNs), FinishedAt: instantPtr(message.FinishedUnixNs),
		NextRunAt: instantPtr(message.NextRunUnixNs), Message: message.GetMessage(),
		OutputAvailable: message.GetOutputAvailable(), Tenant: message.GetTenant(),
		Priority: or(Priority(message.GetPriority()), Normal), Tags: message.GetTags(),
		Labels: message.GetLabels(), Progress: readProgress(message.GetProgress()),
		WaitingFor: message.GetWaitingFor(), Schedule: message.GetSchedule(),
		Starter: message.GetStarter(), JournalRows: int(message.GetJournal()), Worker: message.GetWorker(),
		Compensating: message.GetCompensating(), Sequence: message.GetSequence(),
		SequenceHead: message.GetSequenceHead(), SupersededBy: message.GetSupersededBy(),
		Failure: readFailure(message.GetFailure()),
	}
}

func readEvent(message *pb.StatusEvent) StatusEvent {
	return StatusEvent{
		ID: message.GetId(), Pool: message.GetPool(), Key: message.GetKey(),
		Status: TaskStatus(message.GetStatus()), Attempt: int(message.GetAttempt()),
		At: instantOf(message.GetAtUnixNs()), Message: message.GetMessage(),
		Cursor: message.GetCursor(), Progress: readProgress(message.GetProgress()),
		SupersededBy: message.GetSupersededBy(),
		Failure:      readFailure(message.GetFailure()),
	}
}

func readDetail(message *pb.TaskDetail) TaskDetail {
	detail := TaskDetail{
		Task: readInfo(message.GetInfo()), Spec: readTemplate(message.GetSpec()),
		Children: message.GetChildren(), EntriesOmitted: int(message.GetEntriesOmitted()),
		Signature: message.GetSignature(),
	}
	if queue := message.GetQueue(); queue != nil {
		detail.Queue = &QueuePosition{
			Waited: durationOf(queue.GetWaitedS()), Ahead: queue.Ahead, StartIn: durationPtr(queue.StartInS),
		}
	}
	for _, entry := range message.GetEntries() {
		detail.Entries = append(detail.Entries, readEntry(entry))
	}
	for _, attempt := range message.GetAttempts() {
		detail.Attempts = append(detail.Attempts, AttemptRecord{
			Number: int(attempt.GetNumber()), Worker: attempt.GetWorker(),
			StartedAt: instantOf(attempt.GetStartedUnixNs()), EndedAt: instantPtr(attempt.EndedUnixNs),
			Outcome: attempt.GetOutcome(), Message: attempt.GetMessage(),
		})
	}
	for _, parent := range message.GetParents() {
		detail.Parents = append(detail.Parents, ParentRecord{
			Target: readRef(parent.GetTask()), Cond: or(EdgeCond(parent.GetCond()), OnSuccess),
			Status: TaskStatus(parent.GetStatus()),
		})
	}
	return detail
}

func readEntry(entry *pb.JournalEntry) JournalEntry {
	return JournalEntry{
		Name: entry.GetName(), Kind: EntryKind(entry.GetKind()), State: EntryState(entry.GetState()),
		Content: entry.GetContent(), ContentType: entry.GetContentType(),
		ContentOmitted: entry.GetContentOmitted(), At: instantOf(entry.GetAtUnixNs()),
		Attempt: int(entry.GetAttempt()), LimitAt: instantPtr(entry.LimitUnixNs),
		TaskID: entry.GetTaskId(), Status: TaskStatus(entry.GetStatus()),
		Message: entry.GetMessage(), Signal: entry.GetSignal(),
		BeganAt: instantPtr(entry.BeganUnixNs), First: entry.GetFirst(), Tries: int(entry.GetTries()),
		ErrorType: entry.GetErrorType(), Generation: int(entry.GetGeneration()),
		SupersededBy: entry.GetSupersededBy(), Failure: readFailure(entry.GetFailure()),
	}
}
