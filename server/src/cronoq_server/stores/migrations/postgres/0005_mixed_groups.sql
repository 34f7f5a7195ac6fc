-- The version keeps out servers that would ignore a task's sequence, and run its tasks at once.
SELECT 1;
