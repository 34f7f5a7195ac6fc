package cronoq

import (
	"fmt"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// When a session sends heartbeats, and which of its leases have run out meanwhile.

const (
	leaseRoom    = 10 // What one lease takes in a heartbeat, at most.
	progressRoom = 8  // Bytes around one lease's progress there.

	// An idle worker sends a heartbeat this often, since keepalive pings end at a proxy.
	idleBeatMs     = 20_000
	idleBeatsSince = 8
)

// nextTick returns when tick is to be called next.
func (s *session) nextTick(now instant) instant {
	s.mu.Lock()
	defer s.mu.Unlock()
	due := s.beatDue()
	for _, each := range s.runs {
		if each.stop() == "" {
			due = min(due, s.expiresAt(each))
		}
	}
	return max(due, now)
}

// tick sends the heartbeat that is due and returns the runs whose lease ran out (WP-24).
func (s *session) tick(now instant) []*runningAttempt {
	s.mu.Lock()
	defer s.mu.Unlock()
	var expired []*runningAttempt
	for _, each := range s.runs {
		if each.stop() == "" && s.expiresAt(each) <= now {
			each.requestStop(stopExpired, "")
			expired = append(expired, each)
		}
	}
	if s.beatDue() <= now {
		s.beat(now)
	}
	return expired
}

func (s *session) beatDue() instant {
	ttl := s.ttl
	for _, each := range s.runs {
		ttl = min(ttl, each.ttl)
	}
	due := min(s.beatAt+beatsEvery(ttl), s.statedDue())
	if s.hasProgress && s.isRegistered {
		due = min(due, s.beatAt+progressInterval)
	}
	return due
}

// statedDue returns when the server expects a heartbeat also of an idle worker.
func (s *session) statedDue() instant {
	if s.version < idleBeatsSince || s.register.GetHeartbeatMs() == 0 {
		return math.MaxInt64
	}
	return s.statedFrom + time.Duration(s.register.GetHeartbeatMs())*time.Millisecond
}

// timeLeft is RR-03: the time left to reconnect without losing a lease; zero if none is held.
func (s *session) timeLeft(now instant) time.Duration {
	if s.isSettled() {
		return 0
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// The server awaits a report for a TTL, of which an outage may take two thirds.
	least := beatsEvery(s.reportTTL)
	for _, each := range s.runs {
		if left := s.expiresAt(each) - now; left > 0 {
			least = min(least, left)
		}
	}
	return least
}

// expiresAt counts by our clock alone: the server granted no more than this.
func (s *session) expiresAt(each *runningAttempt) instant {
	return max(each.arrivedAt, s.confirmedAt) + each.ttl
}

// beat is WP-23: one message names every lease that runs.
func (s *session) beat(now instant) {
	s.beatAt = now
	if s.write == nil {
		s.statedFrom = now
		return
	}
	if s.version < receiptsSince {
		s.hasProgress = false
		for lease := range s.runs {
			beat := &pb.WorkerMessage_Heartbeat{Heartbeat: &pb.Heartbeat{Lease: lease}}
			s.write(&pb.WorkerMessage{Message: beat})
		}
		s.confirmedAt = now
		return
	}
	if len(s.runs) == 0 && !s.hasNamed && now < s.statedDue() {
		s.hasProgress = false
		return // Nothing runs and the server knows.
	}
	s.hasNamed, s.statedFrom = len(s.runs) > 0, now
	s.beatNumber++
	beat := &pb.Heartbeats{Number: s.beatNumber, LastLease: s.lastLease, Progress: s.unsentProgress()}
	for lease := range s.runs {
		beat.Leases = append(beat.Leases, lease)
	}
	slices.Sort(beat.Leases)
	s.beats = append(s.beats, sentBeat{s.beatNumber, now})
	s.write(&pb.WorkerMessage{Message: &pb.WorkerMessage_Heartbeats{Heartbeats: beat}})
}

// resendProgress is WP-25: what a broken stream or a former leader may have lost.
func (s *session) resendProgress(adopted []uint64, now instant) {
	if s.stalls.count > 0 {
		return
	}
	latest := map[uint64]*pb.Progress{}
	for _, sent := range s.sent {
		for _, row := range sent.rows {
			latest[row.lease] = row.progress
		}
	}
	for lease, each := range s.runs {
		latest[lease] = each.progress
	}
	var updates []*pb.LeaseProgress
	for _, lease := range adopted {
		if progress := latest[lease]; progress != nil {
			updates = append(updates, &pb.LeaseProgress{Lease: lease, Progress: progress})
		}
	}
	const updateBytesMax = progressBytesMax + 64
	for part := range slices.Chunk(updates, max(1, (s.room()-len(adopted)*leaseRoom)/updateBytesMax)) {
		s.beatNumber++
		beat := &pb.Heartbeats{Leases: adopted, Number: s.beatNumber, LastLease: s.lastLease, Progress: part}
		s.beats = append(s.beats, sentBeat{s.beatNumber, now})
		s.write(&pb.WorkerMessage{Message: &pb.WorkerMessage_Heartbeats{Heartbeats: beat}})
	}
}

// unsentProgress is the progress that the server has not heard of, as much as fits beside the leases.
func (s *session) unsentProgress() []*pb.LeaseProgress {
	if !s.hasProgress {
		return nil
	}
	s.hasProgress = false
	left := s.room() - len(s.runs)*leaseRoom
	var updates []*pb.LeaseProgress
	for lease, each := range s.runs {
		if !each.isNewProgress {
			continue
		}
		word := &pb.LeaseProgress{Lease: lease, Progress: each.progress}
		left -= proto.Size(word) + progressRoom
		if left < 0 && len(updates) > 0 {
			s.hasProgress = true // The rest goes with the next one.
			break
		}
		each.isNewProgress = false
		updates = append(updates, word)
	}
	return updates
}

// setProgress keeps the last word of a run; true if it is the first one since the last heartbeat.
func (s *session) setProgress(of *runningAttempt, progress *pb.Progress) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	of.progress, of.isNewProgress = progress, true
	isFirst := !s.hasProgress
	s.hasProgress = true
	return isFirst
}

func tooLarge(size, limit int) string {
	return fmt.Sprintf("output too large (%d > %d)", size, limit)
}

// beatsEvery is how often a lease of this length is named.
func beatsEvery(ttl time.Duration) time.Duration { return ttl / beatsPerTTL }
