package cronoq

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
)

// A proxy that limits the size of a request cuts a stream once that much was sent on it. A worker that
// repeats the same messages on each new stream would then never get past them (WP-35, WP-36).

const (
	cutsToWarn       = 3
	cutsWindow       = 10 * time.Minute
	stallsToSplit    = 2
	stallsToGiveUp   = 3
	smallReportBytes = 64 << 10
)

// cutCounter decides when to warn about streams that keep breaking.
type cutCounter struct {
	recent     []instant
	quietUntil instant
}

// add counts a cut and reports whether to warn.
func (c *cutCounter) add(now instant) bool {
	c.recent = slices.DeleteFunc(append(c.recent, now), func(at instant) bool { return now-at > cutsWindow })
	c.recent = c.recent[max(0, len(c.recent)-cutsToWarn):]
	if len(c.recent) < cutsToWarn || now < c.quietUntil {
		return false
	}
	c.quietUntil = now + cutsWindow
	return true
}

func cutsWarning(endpoint, reason string) string {
	return fmt.Sprintf("cronoq: the stream to %s was cut %d times in %.0f minutes (%s); unless the server restarted, "+
		"a proxy may limit the "+
		"size or duration of a request (nginx: set client_max_body_size 0 and raise grpc_read_timeout)",
		endpoint, cutsToWarn, cutsWindow.Minutes(), reason)
}

// stalls counts the streams in a row that did not deliver what they repeated.
type stalls struct {
	count       int
	head        uint64 // The oldest unread Reports when the last stream began; 0 if none.
	sawShutdown bool
}

// wasCut reports whether the last stream ended although neither side was stopping.
func (s *session) wasCut() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.stalls.sawShutdown && !s.isDraining
}

// relieveStall reduces what a new stream repeats, if earlier ones stalled. It returns the failures
// that replace reports, and the runs that must stop because a record was among those.
func (s *session) relieveStall(seen uint64) (undelivered []sentReport, stopped []*runningAttempt) {
	first := slices.IndexFunc(s.sent, func(sent *sentReports) bool { return sent.number > seen })
	before := s.stalls
	s.stalls = stalls{}
	if first >= 0 {
		s.stalls.head = s.sent[first].number
	}
	if !before.sawShutdown && ((first >= 0 && s.stalls.head == before.head) || s.feeds.isStalled()) {
		s.stalls.count = before.count + 1
	}
	if s.stalls.count < stallsToSplit {
		return nil, nil
	}
	s.feeds.dropSent()
	if first < 0 {
		return nil, nil
	}
	s.splitFrom(first)
	if size := s.sent[first].rows[0].size; s.stalls.count >= stallsToGiveUp && size > smallReportBytes {
		s.stalls.count = 0
		return s.giveUpReports(s.sent[first:], size)
	}
	return nil, nil
}

// splitFrom repacks unread messages into small ones, and numbers them anew.
func (s *session) splitFrom(first int) {
	unread := slices.Clone(s.sent[first:])
	s.sent, s.reportNumber = s.sent[:first], unread[0].number-1
	for _, whole := range unread {
		var part *sentReports
		left := 0
		for _, row := range whole.rows {
			if part == nil || row.size > left {
				s.reportNumber++
				part, left = &sentReports{number: s.reportNumber}, smallReportBytes
				s.sent = append(s.sent, part)
			}
			part.rows, left = append(part.rows, row), left-row.size
		}
	}
}

// giveUpReports replaces reports of at least a size. The failure is permanent, since a retry would
// repeat the work and be cut again.
func (s *session) giveUpReports(unread []*sentReports, size int) (undelivered []sentReport, stopped []*runningAttempt) {
	for _, sent := range unread {
		row := &sent.rows[0] // A large report is alone in its message.
		if row.size < size {
			continue
		}
		how := undeliveredFailure(row.size - reportRoom)
		if run := s.replaceReport(row, how, "a step's result could not be delivered"); run != nil {
			stopped = append(stopped, run)
		}
		undelivered = append(undelivered, *row)
	}
	return undelivered, stopped
}

// replaceReport puts a failure in the place of a report. If that was the record of a step, it stops the
// attempt for the given reason, and returns it.
func (s *session) replaceReport(row *sentReport, how failed, reason string) (stopped *runningAttempt) {
	if run := s.runs[row.lease]; run != nil && row.durable != nil {
		run.requestStop(stopLost, reason)
		delete(s.runs, row.lease)
		s.remember(row.lease)
		stopped = run
	}
	row.report, row.durable = writeReport(row.lease, how), nil
	row.size = proto.Size(row.report) + reportRoom
	return stopped
}

func undeliveredFailure(size int) failed {
	return failed{isPermanent: true, message: fmt.Sprintf(
		"report of %d bytes not delivered: the stream was cut each time it was sent; a proxy may limit "+
			"the size of a request (nginx: set client_max_body_size 0), or the link may be too slow for the "+
			"keepalive timeout", size)}
}
