"""Pools whose worker is a URL: the leader posts each attempt there.

To the engine a webhook is an ordinary worker with one session, so retries, limits, sequences and
schedules need no code here. An attempt passes through these modules:

    service    keeps one worker for each configured webhook while this server leads
    worker     takes the lease, and reports what came of it
    budget     makes a large body wait for room in memory
    requests   builds the body and signs it
    endpoint   sends the request, and reads a bounded response
    responses  decides what the response means for the attempt
    circuit    decides from those results whether the endpoint is down

Rules a change must keep:

1. The address comes from the configuration alone, and redirects are not followed.
2. No message, name or log line holds a secret. Of the URL, only scheme, host and port are shown.
3. A request takes at most its timeout, and its response at most the memory of one output.
   Waiting for room counts neither toward that timeout nor against the endpoint's health.
4. The endpoint's handler cannot be stopped from here. So an attempt keeps its slot, permits and
   sequence until the response has come, or for one more lease TTL if it was given up.
"""
