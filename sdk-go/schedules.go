package cronoq

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The part of a client that manages schedules.

// PutSchedule creates a schedule, or replaces the one of its name. It fails with ErrCronInvalid,
// ErrCronNeverFires or ErrZoneUnknown, and with ErrUnsupported if the server is too old for one of the
// fields. Warnings about the expression go to the client's Logger, and stay in [ScheduleDetail].
func (c *Client) PutSchedule(ctx context.Context, spec ScheduleSpec) error {
	request, err := writeSchedule(&spec, c.caller.options.Codec)
	if err != nil {
		return err
	}
	return c.putSchedule(ctx, request, spec.Template.SkipKindDefaults)
}

// declareSchedule puts a worker's schedule: a restart must not resume one that a failure has stopped.
func (c *Client) declareSchedule(ctx context.Context, schedule declaredSchedule, workerPool string) error {
	if schedule.err != nil {
		return schedule.err
	}
	request := proto.CloneOf(schedule.request)
	request.KeepBrokenChain = Overlap(request.GetOverlap()) == OverlapQueueOnSuccess
	request.Declared = new(schedule.pool == workerPool)
	request.PausedInCode = new(request.GetPaused())
	return c.putSchedule(ctx, request, schedule.skipKindDefaults)
}

func (c *Client) putSchedule(ctx context.Context, request *pb.RecurringRequest, skipKindDefaults bool) error {
	ctx, cancel := c.caller.within(ctx)
	defer cancel()
	if !skipKindDefaults || request.Declared != nil {
		request.KindDefaults = new(!skipKindDefaults)
		if err := c.saveSchedule(ctx, request); !errors.Is(err, ErrUnsupported) {
			return err
		}
		// A server that refuses the flag has no defaults, and would refuse a worker's marks too.
		request.KindDefaults, request.Declared, request.PausedInCode = nil, nil, nil
	}
	return c.saveSchedule(ctx, request)
}

func (c *Client) saveSchedule(ctx context.Context, request *pb.RecurringRequest) error {
	// An older call takes the schedule if every server that has that call knows its fields.
	admin, need := c.caller.admin, request.Need()
	answer, err := call(ctx, c.caller, "put schedule", admin.SaveRecurring, request, true)
	if errors.Is(err, ErrUnsupported) && need.Version <= 6 {
		answer, err = call(ctx, c.caller, "put schedule", admin.PutRecurring, request, true)
	}
	if errors.Is(err, ErrUnsupported) && need.Version <= 5 {
		_, err = call(ctx, c.caller, "put schedule", admin.AddRecurring, request, true)
	}
	if refused, _ := errors.AsType[*Error](err); errors.Is(err, ErrUnsupported) && refused.Reason == "" && need.Version > 0 {
		return callError(tooOld(need))
	}
	for _, warning := range answer.GetWarnings() {
		c.caller.options.Logger.WarnContext(ctx, "cronoq: "+warning, "schedule", request.Name)
	}
	return err
}

func writeSchedule(spec *ScheduleSpec, codec Codec) (*pb.RecurringRequest, error) {
	if err := checkInstants("schedule", spec.StartAt, spec.EndAt); err != nil {
		return nil, err
	}
	template, err := writeSpec(&spec.Template, codec)
	if err != nil {
		return nil, err
	}
	return &pb.RecurringRequest{
		Name: spec.Name, Cron: spec.Cron, Tz: or(spec.TZ, "UTC"), Template: template,
		Overlap: pb.Overlap(spec.Overlap), Gap: pb.Gap(spec.Gap), Fold: pb.Fold(spec.Fold),
		CatchUp: pb.CatchUp(spec.CatchUp), Paused: spec.Paused,
		EveryS: secondsOf(spec.Every), JitterS: secondsOf(spec.Jitter), BothDays: spec.BothDays,
		StartUnixNs: unixNs(spec.StartAt), EndUnixNs: unixNs(spec.EndAt),
	}, nil
}

// RemoveSchedule removes a schedule; its tasks stay. True if it existed.
func (c *Client) RemoveSchedule(ctx context.Context, target ScheduleRef) (bool, error) {
	request := &pb.RemoveRecurringRequest{Name: target.Name, Pool: optional(target.Pool)}
	answer, err := call(ctx, c.caller, "remove schedule", c.caller.admin.RemoveRecurring, request, true)
	return answer.GetRemoved(), err
}

// Schedules returns all schedules.
func (c *Client) Schedules(ctx context.Context) (Gathered[ScheduleInfo], error) {
	admin := c.caller.admin
	return gatherPages(ctx, c.caller, "schedules", admin.ListRecurring, admin.ListRecurringPage,
		func(page *pb.ListRecurringResponse) []ScheduleInfo { return each(page.GetSchedules(), readSchedule) })
}

// ListSchedules lists the schedules that match, by name; iterate over its All.
func (c *Client) ListSchedules(query PageQuery) *Pages[ScheduleInfo] {
	return newPages(c.caller, "list schedules", c.caller.admin.ListRecurringPage, query,
		func(page *pb.ListRecurringResponse) []ScheduleInfo { return each(page.GetSchedules(), readSchedule) })
}

// Schedule returns all that is known about one schedule. It fails with ErrScheduleUnknown.
func (c *Client) Schedule(ctx context.Context, target ScheduleRef) (ScheduleDetail, error) {
	request := &pb.GetRecurringRequest{Name: target.Name, Pool: optional(target.Pool)}
	answer, err := call(ctx, c.caller, "schedule", c.caller.admin.GetRecurring, request, true)
	if err != nil {
		return ScheduleDetail{}, err
	}
	spec := answer.GetSpec()
	template := readTemplate(spec.GetTemplate())
	template.SkipKindDefaults = spec != nil && spec.KindDefaults != nil && !spec.GetKindDefaults()
	return ScheduleDetail{
		Schedule: readSchedule(answer.GetInfo()),
		Spec: ScheduleSpec{
			Name: spec.GetName(), Cron: spec.GetCron(), Template: template,
			TZ: spec.GetTz(), Overlap: Overlap(spec.GetOverlap()), Gap: Gap(spec.GetGap()),
			Fold: Fold(spec.GetFold()), CatchUp: CatchUp(spec.GetCatchUp()), Paused: spec.GetPaused(),
			Every: durationOf(spec.GetEveryS()), Jitter: durationOf(spec.GetJitterS()), BothDays: spec.GetBothDays(),
			StartAt: instantPtr(spec.StartUnixNs), EndAt: instantPtr(spec.EndUnixNs),
		},
		Skipped: answer.GetSkipped(), ChainBroken: answer.GetChainBroken(), Warnings: answer.GetInfo().GetWarnings(),
	}, nil
}

// PauseSchedule pauses a schedule; it is idempotent.
func (c *Client) PauseSchedule(ctx context.Context, target ScheduleRef) error {
	return c.setPaused(ctx, target, true)
}

// ResumeSchedule resumes a paused schedule.
func (c *Client) ResumeSchedule(ctx context.Context, target ScheduleRef) error {
	return c.setPaused(ctx, target, false)
}

func (c *Client) setPaused(ctx context.Context, target ScheduleRef, paused bool) error {
	request := &pb.PauseRecurringRequest{
		Name: target.Name, Paused: paused, Pool: optional(target.Pool),
	}
	_, err := call(ctx, c.caller, "pause schedule", c.caller.admin.PauseRecurring, request, true)
	return err
}

// TriggerSchedule makes an occurrence now and returns its task's id. Not retried if its outcome is
// unknown.
func (c *Client) TriggerSchedule(ctx context.Context, target ScheduleRef) (uint64, error) {
	request := &pb.TriggerRecurringRequest{Name: target.Name, Pool: optional(target.Pool)}
	answer, err := call(ctx, c.caller, "trigger schedule", c.caller.admin.TriggerRecurring, request, false)
	return answer.GetTaskId(), err
}

// BackfillSchedule makes the occurrences of a past range that have no task, or with dryRun only
// counts them. Not retried if its outcome is unknown.
func (c *Client) BackfillSchedule(
	ctx context.Context, target ScheduleRef, start, end time.Time, dryRun bool,
) (Backfill, error) {
	if start.IsZero() || end.IsZero() {
		return Backfill{}, failure(ErrInvalidField, "backfill: the range needs a start and an end")
	}
	if err := checkInstants("backfill", start, end); err != nil {
		return Backfill{}, err
	}
	request := &pb.BackfillRecurringRequest{
		Name: target.Name, FromUnixNs: start.UnixNano(), ToUnixNs: end.UnixNano(),
		Pool: optional(target.Pool), DryRun: dryRun,
	}
	answer, err := call(ctx, c.caller, "backfill schedule", c.caller.admin.BackfillRecurring, request, dryRun)
	if err != nil {
		return Backfill{}, err
	}
	for _, warning := range answer.GetWarnings() {
		c.caller.options.Logger.WarnContext(ctx, "cronoq: "+warning, "schedule", request.Name)
	}
	return Backfill{Created: answer.GetCreated(), NextAt: instantPtr(answer.NextUnixNs)}, nil
}

// PreviewSchedule returns the next instants of a schedule that is there; count is at most 100, and 0
// the server's choice.
func (c *Client) PreviewSchedule(
	ctx context.Context, target ScheduleRef, count int,
) ([]time.Time, error) {
	return c.preview(ctx, &pb.PreviewRecurringRequest{
		Schedule: &pb.PreviewRecurringRequest_Name{Name: target.Name}, Pool: optional(target.Pool),
	}, count)
}

// PreviewScheduleSpec returns the next instants of a schedule as it might be put.
func (c *Client) PreviewScheduleSpec(
	ctx context.Context, spec ScheduleSpec, count int,
) ([]time.Time, error) {
	request, err := writeSchedule(&spec, c.caller.options.Codec)
	if err != nil {
		return nil, err
	}
	return c.preview(ctx, &pb.PreviewRecurringRequest{
		Schedule: &pb.PreviewRecurringRequest_Spec{Spec: request},
	}, count)
}

func (c *Client) preview(
	ctx context.Context, request *pb.PreviewRecurringRequest, count int,
) ([]time.Time, error) {
	wanted, err := countOf("preview: count", count)
	if err != nil {
		return nil, err
	}
	request.Count = wanted
	answer, err := call(ctx, c.caller, "preview schedule", c.caller.admin.PreviewRecurring, request, true)
	if err != nil {
		return nil, err
	}
	return each(answer.GetAtUnixNs(), instantOf), nil
}

func readSchedule(schedule *pb.RecurringInfo) ScheduleInfo {
	return ScheduleInfo{
		Name: schedule.GetName(), Cron: schedule.GetCron(), TZ: schedule.GetTz(),
		Pool: schedule.GetPool(), Kind: schedule.GetKind(),
		Overlap: or(Overlap(schedule.GetOverlap()), OverlapSkip),
		NextAt:  instantPtr(schedule.NextUnixNs), LastTaskID: schedule.GetLastTaskId(),
		Paused: schedule.GetPaused(), Gap: or(Gap(schedule.GetGap()), GapRunAfter),
		Fold: or(Fold(schedule.GetFold()), FoldFirst), CatchUp: or(CatchUp(schedule.GetCatchUp()), CatchUpLatest),
		SkippedAt: instantPtr(schedule.SkippedUnixNs), SkipReason: schedule.GetSkipReason(),
		Quarantined: schedule.GetQuarantined(), Every: durationOf(schedule.GetEveryS()),
	}
}
