package cronoq

import (
	"context"
	"errors"
	"slices"
)

// How requests with sequenced tasks are sent (SR-02 to SR-04 of docs/internals/worker-protocol.md). One
// is in flight per pool, its resends included, so no task can overtake an earlier one of its sequence.

// resendWindow bounds the first resend after a refusal. Otherwise a pool that makes room for one task at
// a time would be sent the rest of the request for each.
const resendWindow = 32

// sendInOrder sends a request, and then what is left of it, from the front.
func (c *poolBatcher) sendInOrder(left *batch) {
	series, window, isFull := c.caller.newDelays(), len(left.members), false
	for len(left.members) > 0 && !c.caller.isClosed() {
		if isFull {
			first := left.cut(1)
			isFull = !c.submitWithBypass(first, left)
			continue
		}
		part := left.cut(window)
		sent := len(part.members)
		err := c.try(part)
		left.prepend(part)
		switch {
		case err == nil || len(part.members) == 0:
			window = min(2*window, c.caller.options.MaxTasksPerBatch)
		case isTooLarge(err):
			window = max(1, sent/2)
		case errors.Is(err, ErrUnavailable):
			c.caller.pause(context.Background(), series.next(err))
		case errors.Is(err, ErrQueueFull):
			window, isFull = resendWindow, true
			full, _ := errors.AsType[*Error](err)
			c.markFull(left, full)
		default:
			window = resendWindow
		}
	}
}

// cut removes up to count members from the front and returns them.
func (b *batch) cut(count int) *batch {
	count = min(count, len(b.members))
	front := &batch{members: b.members[:count:count], tasks: b.tasks[:count:count]}
	b.members, b.tasks = b.members[count:], b.tasks[count:]
	return front
}

func (b *batch) hasOrdered() bool {
	return slices.ContainsFunc(b.members, func(each *member) bool { return each.isOrdered })
}

func (b *batch) prepend(front *batch) {
	if len(front.members) > 0 {
		b.members, b.tasks = slices.Concat(front.members, b.members), slices.Concat(front.tasks, b.tasks)
	}
}

// keepsPlace reports whether a refused task stays in its request, to be sent again in order.
func (c *poolBatcher) keepsPlace(waiting *member, index int, err *Error) bool {
	switch {
	case errors.Is(err, ErrQueueFull) && err.Details["has_children"] != "":
		waiting.isOrdered = true
	case errors.Is(err, ErrQueueFull):
		c.caller.findOrder(waiting)
	case errors.Is(err, ErrPredecessorRefused) && index > 0:
		waiting.isOrdered = true
	default:
		return false
	}
	return waiting.isOrdered
}

// holdBack notes the refusal of a task that keeps its place. It returns the error that decides how the
// request goes on: an outage before a full pool, and that before a refused predecessor.
func (c *poolBatcher) holdBack(waiting *member, err *Error, earlier error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	waiting.mayExist = waiting.isKeyed
	waiting.foundNoRoom = errors.Is(err, ErrQueueFull)
	if earlier == nil || errors.Is(earlier, ErrPredecessorRefused) {
		return err
	}
	return earlier
}

// markFull makes a full pool the reason for all that wait behind the refused task.
func (c *poolBatcher) markFull(left *batch, err *Error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, waiting := range left.members {
		waiting.queueFull = err
	}
}

// failNewer settles the tasks that the server is too old for, and leaves the others in the batch.
func (c *poolBatcher) failNewer(sending *batch, err *Error) {
	sending.keep(func(index int) bool {
		if isRefusedFor(err, sending.tasks[index]) {
			c.settle(sending.members[index], 0, false, err)
			return false
		}
		return true
	})
}
