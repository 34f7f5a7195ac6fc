package cronoqtest

import (
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The options of a subtask that every server refuses; conformance/vectors/subtasks.json has them.

const maxInstant = int64(never - 2*maxLimit)

var namePattern = regexp.MustCompile(`^[A-Za-z0-9_.:-]{1,64}$`)

// subtaskProblem says why every server would refuse a subtask or a compensation; empty if one might not.
func subtaskProblem(spec *pb.TaskSpec, kindDefaults bool) (problem string) {
	require := func(holds bool, text string) {
		if !holds && problem == "" {
			problem = text
		}
	}
	const (
		duration = ": must be from 0 to one year"
		instant  = ": must be from 1970 to April 2260"
		name     = ": must have 1 to 64 ASCII letters, digits or characters out of _.:-"
		text     = ": is too long or has a control character"
		pairs    = ": has an empty name, too long a text or a control character"
	)
	isDuration := func(seconds float64) bool { return 0 <= seconds && seconds <= maxLimit.Seconds() }
	isInstant := func(unixNs int64) bool { return 0 <= unixNs && unixNs <= maxInstant }
	retry := spec.GetRetry()
	require(spec.Key == "" && len(spec.Deps) == 0, "a subtask has no key and no dependencies")
	require(isDuration(spec.GetDeadlineInS()), "deadline_in_s"+duration)
	require(isDuration(spec.GetStartInS()), "start_in_s"+duration)
	require(isDuration(spec.GetToleranceS()), "tolerance_s"+duration)
	require(isDuration(spec.GetDurationHintS()), "duration_hint_s"+duration)
	require(isDuration(spec.GetTimeoutS()), "timeout_s"+duration)
	require(isDuration(spec.GetDelayS()), "delay_s"+duration)
	require(isDuration(spec.GetExpiresInS()), "expires_in_s"+duration)
	require(isDuration(spec.GetMaxDelayS()), "max_delay_s"+duration)
	require(isDuration(retry.GetInitialBackoffS()), "retry.initial_backoff_s"+duration)
	require(isDuration(retry.GetMaxBackoffS()), "retry.max_backoff_s"+duration)
	require(isInstant(spec.GetDeadlineUnixNs()), "deadline_unix_ns"+instant)
	require(isInstant(spec.GetStartUnixNs()), "start_unix_ns"+instant)
	require(isInstant(spec.GetNotBeforeUnixNs()), "not_before_unix_ns"+instant)
	require(spec.Pool == "" || namePattern.MatchString(spec.Pool), "pool"+name)
	require(spec.Tenant == "" || namePattern.MatchString(spec.Tenant), "tenant"+name)
	require(isText(spec.Kind, 256), "kind"+text)
	require(isText(spec.ContentType, 256), "content_type"+text)
	require(arePairs(spec.Tags, 256), "tags"+pairs)
	require(arePairs(spec.Labels, 256), "labels"+pairs)
	require(arePairs(spec.TraceContext, 1024), "trace_context"+pairs)
	require(len(spec.TraceContext) <= 8, "trace_context: has more than 8 entries")
	require(0 <= retry.GetMultiplier() && retry.GetMultiplier() <= 1e6, "retry.multiplier: must be from 0 to 1000000")
	require(pb.Priority_name[int32(spec.Priority)] != "", "priority: has no such value")
	require(pb.MissPolicy_name[int32(spec.OnMiss)] != "", "on_miss: has no such value")
	require(pb.Supersede_name[int32(spec.Supersede)] != "", "supersede: has no such value")
	require(!strings.Contains(spec.Sequence, "\x00"), "sequence: contains NUL")
	for resource, amount := range spec.Resources {
		base, value, _ := strings.Cut(resource, ":")
		isNamed := namePattern.MatchString(resource) || (namePattern.MatchString(base) && isWord(value))
		require(isNamed && amount > 0, "resources: has an invalid name or amount")
	}
	require(spec.DeadlineInS == nil || spec.DeadlineUnixNs == nil, "deadline_in_s: excludes deadline_unix_ns")
	require(spec.StartInS == nil || spec.StartUnixNs == nil, "start_in_s: excludes start_unix_ns")
	require(spec.DelayS == nil || spec.NotBeforeUnixNs == nil, "delay_s: excludes not_before_unix_ns")
	// The kind may declare what an option needs, but a task with a fixed start gets no delay.
	hasSequence := spec.Sequence != "" || kindDefaults
	require(hasSequence || spec.Supersede == 0, "supersede: needs a sequence")
	require(hasSequence || !spec.HoldOnFailure, "hold_on_failure: needs a sequence")
	if spec.MaxDelayS != nil {
		require(spec.Supersede != 0 || kindDefaults, "max_delay_s: needs supersede")
		mayGetDelay := kindDefaults && spec.StartInS == nil && spec.StartUnixNs == nil
		require(mayGetDelay || spec.DelayS != nil || spec.NotBeforeUnixNs != nil, "max_delay_s: needs a delay")
		// A server compares rounded values.
		require(spec.GetDelayS()-spec.GetMaxDelayS() < 1e-6, "max_delay_s: is shorter than the delay")
	}
	return problem
}

func isText(text string, limit int) bool {
	return utf8.RuneCountInString(text) <= limit && !strings.ContainsFunc(text, unicode.IsControl)
}

func isWord(text string) bool { return text != "" && isText(text, 256) }

func arePairs(pairs map[string]string, limit int) bool {
	for name, value := range pairs {
		if !isWord(name) || !isText(value, limit) {
			return false
		}
	}
	return true
}
