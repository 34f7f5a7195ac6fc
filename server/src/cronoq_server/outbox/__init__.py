"""Tasks submitted in a transaction of the user's own PostgreSQL.

`schema` has the SQL that users install, `database` the server's queries, `relay` the loop that
turns rows into tasks, `sequences` the order of rows with a sequence, and `registry` the relays of
one leader. `api.outbox` connects them to admission and to the calls.
"""
