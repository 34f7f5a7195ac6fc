package cronoq

import (
	"crypto/rand"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// What a worker says to its server and believes of its leases: one session, no IO. Rules WP-01 … of
// docs/internals/worker-protocol.md are cited below. A session outlives its streams: reports keep
// their numbers and are kept until their receipt, leases are named in every resume. Messages in,
// messages out: write is whatever puts a message on the present stream, in order, without waiting.
//
// Called from the goroutine that reads the stream, the one that keeps time and the one that reports,
// so every method takes the lock; none waits for anything else.

const (
	protocolVersion    = 8
	receiptsSince      = 4 // Older servers know no batches, receipts or resume.
	lostReportsSince   = 8 // Older servers charge the attempts that a closed session leaves unreported.
	leaseTTLDefault    = 30 * time.Second
	proposedTokenBytes = 16
	beatsPerTTL        = 3
	progressInterval   = time.Second
	progressBytesMax   = 1024
	reportsPerMessage  = 500
	recentMax          = 4096
	reportRoom         = 64 // Bytes around one report in its message.
	reportSizeMin      = 256 * 1024
	reportWindow       = 4 // Messages without a receipt at which further reports are held.
	reportHoldMax      = 250 * time.Millisecond
	// On a slow link, a larger message of several reports could outlast their leases.
	sharedBytesMax = 256 * 1024
)

// received is what one message of the server means for the worker.
type received struct {
	begun    []*runningAttempt
	stopped  []*runningAttempt
	shutdown *pb.Shutdown
}

// sentReports is a Reports message without receipt.
type sentReports struct {
	number uint64
	rows   []sentReport
}

// sentReport is one report of such a message.
type sentReport struct {
	report      *pb.Report
	size        int
	lease, task uint64
	durable     chan struct{} // Set for a step's record, which does not end the lease.
	progress    *pb.Progress
}

type sentBeat struct {
	number uint64
	at     instant
}

// endedAttempt is a run and how it ended.
type endedAttempt struct {
	run *runningAttempt
	how outcome
}

// isStep is true if the attempt only recorded a step.
func (e endedAttempt) isStep() bool {
	_, isStep := e.how.(recorded)
	return isStep
}

// session is one worker's session over all its streams.
type session struct {
	mu              sync.Mutex
	register        *pb.Register
	write           func(*pb.WorkerMessage)
	token           []byte
	proposedToken   []byte // Nil once the server has answered.
	openings        uint64
	version         uint32
	ttl             time.Duration
	reportTTL       time.Duration // The shortest TTL since the registration.
	maxMessageBytes int
	announceAbove   int // Bytes; 0 means never.
	journalRows     uint32
	journalBytes    uint64
	runs            map[uint64]*runningAttempt
	recent          []uint64 // A ring once it is full.
	recentNext      int
	recentSet       map[uint64]struct{}
	sent            []*sentReports
	held            []endedAttempt
	holdTimer       *time.Timer
	reportNumber    uint64
	confirmedNumber uint64
	lastLease       uint64
	beatNumber      uint64
	beats           []sentBeat
	beatAt          instant
	statedFrom      instant // The last heartbeat that was not left out as needless.
	hasNamed        bool
	confirmedAt     instant
	openedAt        instant
	slots           uint32 // What it offers now.
	openingSlots    uint32 // What its last Register offered.
	isDraining      bool
	drained         DrainReport
	isRegistering   bool // Register is on its way and has no answer yet.
	isRegistered    bool
	isServing       bool
	notLeader       bool
	hasProgress     bool
	feeds           feedWriter
	hasColumns      bool
	isPrefetching   bool
	subtaskVersion  uint32
	stalls          stalls
	codesLogger     *slog.Logger // Nil once it has warned that the server drops codes.
}

func newSession(register *pb.Register, maxMessageBytes int) *session {
	proposedToken := make([]byte, proposedTokenBytes)
	rand.Read(proposedToken) // Never fails; it ends the program where there is no randomness.
	return &session{
		register: register, maxMessageBytes: maxMessageBytes, version: protocolVersion,
		ttl: leaseTTLDefault, runs: map[uint64]*runningAttempt{}, recentSet: map[uint64]struct{}{},
		feeds: feedWriter{feeds: map[feedKey]*feedBuffer{}}, proposedToken: proposedToken,
		slots: register.GetSlots(),
	}
}

// opening returns the first message of a new stream (WP-01, WP-30).
func (s *session) opening(now instant) *pb.WorkerMessage {
	s.mu.Lock()
	defer s.mu.Unlock()
	register := proto.CloneOf(s.register)
	if s.slots < register.Slots { // The server would fill the slots before a SetSlots could correct them.
		register.Slots, register.MaxSlots = s.slots, register.Slots
	}
	s.openingSlots = s.slots
	s.openings++
	if s.proposedToken != nil {
		register.Proposal = &pb.Resume{SessionToken: s.proposedToken, Number: s.openings}
	} else if len(s.token) > 0 {
		register.Resume = &pb.Resume{SessionToken: s.token, Number: s.openings}
		for lease := range s.runs {
			register.Resume.Leases = append(register.Resume.Leases, lease)
		}
		slices.Sort(register.Resume.Leases)
		for _, sent := range s.sent {
			for _, row := range sent.rows {
				if row.durable == nil {
					register.Resume.Leases = append(register.Resume.Leases, row.lease)
				}
			}
		}
	}
	s.openedAt = now
	s.isRegistering = true
	s.notLeader = false
	return &pb.WorkerMessage{Message: &pb.WorkerMessage_Register{Register: register}}
}

// accepted takes the server's acceptance and returns the runs that must stop, and the reports that
// were given up.
func (s *session) accepted(
	answer *pb.Registered, write func(*pb.WorkerMessage), now instant,
) (lost []*runningAttempt, undelivered []sentReport) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.version = or(answer.GetProtocolVersion(), 1)
	s.hasColumns, s.subtaskVersion = answer.GetColumns(), min(s.version, 6)
	if answer.GetSequences() { // Version 7 announces its subtask options by this flag.
		s.subtaskVersion = max(s.version, 7)
	}
	s.isPrefetching = s.register.GetPrefetch() > 0 && answer.GetPrefetch() > 0
	s.token, s.proposedToken = answer.GetSessionToken(), nil
	s.ttl = leaseTTLDefault
	if answer.LeaseTtlS != nil {
		s.ttl = min(durationOf(answer.GetLeaseTtlS()), forever)
	}
	s.reportTTL = s.ttl
	s.maxMessageBytes = or(int(answer.GetMaxMessageBytes()), s.maxMessageBytes)
	s.journalRows, s.journalBytes = answer.GetMaxJournalRows(), answer.GetMaxJournalBytes()
	s.announceAbove = int(answer.GetAnnounceAboveBytes())
	s.write = write
	s.confirmedAt = s.openedAt
	s.beatAt, s.statedFrom = now, now
	s.beats = nil
	s.isRegistering, s.isRegistered = false, true
	s.isServing = !s.isDraining
	lost = s.loseUnadopted(answer.GetAdopted())
	if len(answer.GetAdopted()) == 0 && answer.GetReportsSeen() == 0 {
		s.beginAnew()
	}
	undelivered, stopped := s.relieveStall(answer.GetReportsSeen())
	s.feeds.connected(write, answer.GetFeeds())
	s.resendProgress(answer.GetAdopted(), now)
	s.sendAgain(answer.GetReportsSeen())
	if s.isDraining || s.slots != s.openingSlots {
		s.putSlots()
	}
	return append(lost, stopped...), undelivered
}

// loseUnadopted is WP-32: drops the leases that were not adopted; returns those still running.
func (s *session) loseUnadopted(adopted []uint64) []*runningAttempt {
	var running []*runningAttempt
	isAdopted := make(map[uint64]bool, len(adopted))
	for _, lease := range adopted {
		isAdopted[lease] = true
	}
	for lease, each := range s.runs {
		if isAdopted[lease] {
			continue
		}
		if each.stop() == "" {
			running = append(running, each)
		}
		each.requestStop(stopLost, "")
		// A restarted server may reuse its id, and its attempt number.
		delete(s.runs, lease)
		s.feeds.hurry([]endedAttempt{{run: each}})
	}
	return running
}

// beginAnew is WP-34: the server may have restarted, so earlier lease ids mean nothing.
func (s *session) beginAnew() {
	if s.confirmedNumber > 0 {
		// It has: what it confirmed is gone, and with it every lease of these reports.
		s.sent = nil
		s.confirmedNumber = 0
	}
	s.recent, s.recentNext = nil, 0
	clear(s.recentSet)
	s.lastLease = 0
}

// sendAgain is WP-33: everything the server has not read; it detects stale reports.
func (s *session) sendAgain(seen uint64) {
	if s.version < receiptsSince {
		s.sent = nil
		return
	}
	for _, sent := range s.sent {
		if sent.number > seen {
			s.writeReports(sent)
		}
	}
}

// broken: the stream is gone, and nothing is written until the next acceptance.
func (s *session) broken() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.write = nil
	s.feeds.broken()
	s.flush()
	s.isRegistering, s.isRegistered = false, false
	s.isServing = false
}

// receive takes one message of the server.
func (s *session) receive(message *pb.ServerMessage, now instant) received {
	s.mu.Lock()
	defer s.mu.Unlock()
	var got received
	receipt := message.GetAttachedReceipt()
	switch message := message.GetMessage().(type) {
	case *pb.ServerMessage_Leases:
		got.begun = s.begin(each(message.Leases.GetLeases(), leaseRow), now)
	case *pb.ServerMessage_LeaseColumns:
		got.begun = s.begin(unpackLeases(message.LeaseColumns), now)
	case *pb.ServerMessage_Lease:
		got.begun = s.begin([]grantedLease{leaseRow(message.Lease)}, now)
	case *pb.ServerMessage_Receipt:
		receipt = message.Receipt
	case *pb.ServerMessage_Aborts:
		got.stopped = s.abort(message.Aborts.GetAborts())
	case *pb.ServerMessage_Abort:
		got.stopped = s.abort([]*pb.Abort{message.Abort})
	case *pb.ServerMessage_Shutdown:
		got.shutdown = message.Shutdown
		s.notLeader = message.Shutdown.GetNotLeader()
		s.isServing, s.stalls.sawShutdown = false, true
	default: // A newer server's message: not for us.
	}
	if receipt != nil {
		s.confirm(receipt)
		s.flushUnlessAhead()
	}
	return got
}

func (s *session) begin(leases []grantedLease, now instant) []*runningAttempt {
	var begun []*runningAttempt
	var late []endedAttempt
	for _, granted := range leases {
		lease := granted.message.GetLease()
		_, isRunning := s.runs[lease]
		if _, isRecent := s.recentSet[lease]; isRunning || isRecent {
			continue // WP-12
		}
		s.lastLease = max(s.lastLease, lease)
		made := newRunningAttempt(granted.message, now, s.ttl)
		made.tags, made.traceContext = granted.tags, granted.traceContext
		made.isPrefetched = s.isPrefetching
		s.reportTTL = min(s.reportTTL, made.ttl)
		s.runs[lease] = made
		if s.isDraining { // WP-41
			late = append(late, endedAttempt{made, made.unstarted("worker is stopping")})
		} else {
			begun = append(begun, made)
		}
	}
	s.put(late)
	return begun
}

func (s *session) abort(aborts []*pb.Abort) []*runningAttempt {
	var stopped []*runningAttempt
	for _, abort := range aborts {
		aborted, isHere := s.runs[abort.GetLease()]
		if !isHere || aborted.isAborted {
			continue // WP-15
		}
		aborted.isAborted = true
		aborted.requestStop(stopAborted, abort.GetReason())
		stopped = append(stopped, aborted)
	}
	return stopped
}

// confirm is WP-22: reports are durable, and this heartbeat was read.
func (s *session) confirm(receipt *pb.Receipt) {
	s.feeds.confirm(receipt)
	s.confirmedNumber = max(s.confirmedNumber, receipt.GetReports())
	for len(s.sent) > 0 && s.sent[0].number <= receipt.GetReports() {
		for _, row := range s.sent[0].rows {
			if row.durable != nil {
				close(row.durable)
			}
		}
		s.sent[0] = nil
		s.sent = s.sent[1:]
	}
	renewedAt := s.openedAt + time.Duration(receipt.GetRenewedMs())*time.Millisecond
	for len(s.beats) > 0 && (s.beats[0].number <= receipt.GetHeartbeats() || s.beats[0].at < renewedAt) {
		s.confirmedAt = max(s.confirmedAt, s.beats[0].at)
		s.beats = s.beats[1:]
	}
}

// report reports how runs ended, in as few messages as fit (WP-20, WP-21).
func (s *session) report(ends []endedAttempt, now instant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	hasUnsentProgress := func(end endedAttempt) bool { return end.run.isNewProgress }
	// WP-25: the last progress goes out before a step or report, in as many as it takes.
	for s.hasProgress && s.write != nil && slices.ContainsFunc(ends, hasUnsentProgress) {
		s.beat(now)
	}
	s.held = append(s.held, ends...)
	s.flushUnlessAhead()
}

// flushUnlessAhead is WP-27: a server that is behind gets fewer, larger messages.
func (s *session) flushUnlessAhead() {
	isAhead := len(s.sent) >= reportWindow && s.write != nil && !s.isDraining
	if !isAhead || len(s.held) >= reportsPerMessage {
		s.flush()
	} else if s.holdTimer == nil && len(s.held) > 0 {
		s.holdTimer = time.AfterFunc(reportHoldMax, func() {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.flush()
		})
	}
}

func (s *session) flush() {
	if s.holdTimer != nil {
		s.holdTimer.Stop()
	}
	ends := s.held
	s.held, s.holdTimer = nil, nil
	s.feeds.hurry(ends)
	s.put(ends)
}

func (s *session) put(ends []endedAttempt) {
	room := s.room()
	left := room
	var filling *sentReports
	for _, end := range ends {
		lease := end.run.message.GetLease()
		if s.runs[lease] != end.run {
			continue // Lost, or reported already by a stop that could not wait for it.
		}
		how := end.how
		step, isStep := how.(recorded)
		if !isStep {
			how = s.release(end)
		} else if end.run.isAborted {
			continue
		}
		report := withChanges(writeReport(lease, how), end.run)
		size := proto.Size(report) + reportRoom
		if filling != nil && (size > left || len(filling.rows) >= reportsPerMessage) {
			s.putReports(filling)
			filling = nil
		}
		if filling == nil {
			filling, left = &sentReports{}, min(room, sharedBytesMax)
		}
		filling.rows = append(filling.rows, sentReport{
			report, size, lease, end.run.message.GetTaskId(), step.durable, end.run.progress,
		})
		left -= size
	}
	if filling != nil {
		s.putReports(filling)
	}
}

// release gives up the lease of an attempt that ended, and returns what to report.
func (s *session) release(end endedAttempt) outcome {
	lease := end.run.message.GetLease()
	delete(s.runs, lease)
	s.remember(lease)
	how := s.sendable(end)
	if s.isDraining {
		s.drained.add(end.run.message.GetTaskId(), how)
	}
	return how
}

func (s *session) journalLimits() journalLimits {
	s.mu.Lock()
	defer s.mu.Unlock()
	return journalLimits{
		version: s.version, isStopping: s.isDraining, maxBytes: s.maxMessageBytes - messageRoom,
		rows: s.journalRows, totalBytes: s.journalBytes, subtaskVersion: s.subtaskVersion,
	}
}

// room is what a message of many parts may take.
func (s *session) room() int { return max(reportSizeMin, s.maxMessageBytes) - messageRoom/2 }

func (s *session) sendable(end endedAttempt) outcome {
	if fail, _ := end.how.(failed); end.run.isAborted && !fail.isStillRunning {
		return cancelled{} // WP-16: whatever the outcome, the task is cancelled.
	}
	return limitOutput(end.how, s.maxMessageBytes-messageRoom)
}

// limitOutput is WP-18.
func limitOutput(how outcome, limit int) outcome {
	if done, isCompleted := how.(completed); isCompleted && len(done.output) > limit {
		return failed{message: tooLarge(len(done.output), limit), isPermanent: true}
	}
	return how
}

func (s *session) remember(lease uint64) {
	s.recentSet[lease] = struct{}{}
	if len(s.recent) < recentMax {
		s.recent = append(s.recent, lease)
		return
	}
	delete(s.recentSet, s.recent[s.recentNext])
	s.recent[s.recentNext] = lease
	s.recentNext = (s.recentNext + 1) % recentMax
}

func (s *session) putReports(filled *sentReports) {
	s.warnOfLostCodes(filled)
	if s.version < receiptsSince {
		// Forgotten once written: an old server knows no resume.
		for _, row := range filled.rows {
			if s.write != nil {
				s.write(singleReport(row.report))
			}
		}
		return
	}
	s.reportNumber++
	filled.number = s.reportNumber
	s.sent = append(s.sent, filled)
	if s.write != nil {
		s.writeReports(filled)
	}
}

// writeReports packs again for each stream: the next server may read no columns, or be older.
func (s *session) writeReports(sent *sentReports) {
	s.warnOfLostCodes(sent)
	if s.subtaskVersion < protocolVersion {
		s.refuseNewerSubtasks(sent)
	}
	rows := each(sent.rows, func(row sentReport) *pb.Report { return row.report })
	reports := &pb.Reports{Number: sent.number, Reports: rows}
	if s.hasColumns {
		reports.Reports = packReports(rows)
	}
	if s.announceAbove > 0 { // WP-29
		if size := proto.Size(reports); size > s.announceAbove {
			next := &pb.WorkerMessage_NextMessageBytes{NextMessageBytes: uint32(size)}
			s.write(&pb.WorkerMessage{Message: next})
		}
	}
	s.write(&pb.WorkerMessage{Message: &pb.WorkerMessage_Reports{Reports: reports}})
}

// drain is WP-40: no more leases; what arrives late is given back.
func (s *session) drain() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.isDraining {
		s.flush()
		s.isDraining, s.isServing = true, false
		s.slots = 0
		s.putSlots()
	}
}

// setSlots changes how many attempts the server may send at once.
func (s *session) setSlots(slots uint32) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if slots != s.slots && !s.isDraining {
		s.slots = slots
		s.putSlots()
	}
}

func (s *session) putSlots() {
	if s.write != nil {
		slots := &pb.WorkerMessage_SetSlots{SetSlots: &pb.SetSlots{Slots: s.slots}}
		s.write(&pb.WorkerMessage{Message: slots})
	}
}

// wantsGoodbye is WP-46: whether closing the session is better than letting its leases expire.
func (s *session) wantsGoodbye() bool {
	isSettled := s.isSettled()
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.version >= lostReportsSince || (isSettled && s.version >= receiptsSince)
}

// goodbye is the only message of a stream that closes the session. It leaves out the leases that never
// started, so that they go back unused.
func (s *session) goodbye(now instant) *pb.WorkerMessage {
	message := s.opening(now)
	s.mu.Lock()
	defer s.mu.Unlock()
	unstarted := map[uint64]bool{}
	for _, sent := range s.sent {
		for _, row := range sent.rows {
			unstarted[row.lease] = row.report.GetNack().GetUnstarted()
		}
	}
	if resume := message.GetRegister().GetResume(); resume != nil {
		resume.Leases = slices.DeleteFunc(resume.Leases, func(lease uint64) bool { return unstarted[lease] })
	}
	return message
}

// sawShutdown reports whether the server announced the end of the last registered stream.
func (s *session) sawShutdown() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.stalls.sawShutdown
}

// stopAttempts cancels the attempts that are not cancelled yet, and returns them.
func (s *session) stopAttempts(kind stopKind) []*runningAttempt {
	s.mu.Lock()
	defer s.mu.Unlock()
	var stopped []*runningAttempt
	for _, each := range s.runs {
		if each.stop() == "" {
			each.requestStop(kind, "")
			stopped = append(stopped, each)
		}
	}
	return stopped
}

// openAttempts returns the runs without a report.
func (s *session) openAttempts() []*runningAttempt {
	s.mu.Lock()
	defer s.mu.Unlock()
	open := make([]*runningAttempt, 0, len(s.runs))
	for _, each := range s.runs {
		open = append(open, each)
	}
	return open
}

// unconfirmedTasks returns the tasks whose report has no receipt yet.
func (s *session) unconfirmedTasks() []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	var tasks []uint64
	for _, sent := range s.sent {
		for _, row := range sent.rows {
			if row.durable == nil {
				tasks = append(tasks, row.task)
			}
		}
	}
	return tasks
}

// isSettled is true when nothing runs and every report has its receipt: the server is owed nothing.
func (s *session) isSettled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.runs) == 0 && len(s.sent) == 0
}

func (s *session) awaitsRegistration() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isRegistering
}

// drainReport returns what has been reported since the drain began.
func (s *session) drainReport() DrainReport {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.drained
}

// isReady is WP-03.
func (s *session) isReady() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isServing
}

// sawNotLeader reports whether the server reported that it lost leadership.
func (s *session) sawNotLeader() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.notLeader
}
