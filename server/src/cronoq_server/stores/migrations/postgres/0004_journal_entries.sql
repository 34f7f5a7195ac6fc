-- Changes no table. The version keeps out servers that would misread the newer kinds of journal
-- entries, and so skip compensations.
SELECT 1;
