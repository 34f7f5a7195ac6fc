//! Converts between rows and columns at the edge of the wire. Columns are several times cheaper for
//! the server; the rest of the SDK sees rows only.

use crate::proto;
use crate::proto::report::Report;

/// Skips incomplete rows; their leases expire at the server.
pub(crate) fn unpack_leases(columns: proto::LeaseColumns) -> Vec<proto::Lease> {
    let (mut keys, mut indexes) = (columns.keys.into_iter(), columns.shared_indexes.into_iter());
    let rows = columns.leases.into_iter().zip(columns.task_ids).zip(columns.payloads);
    rows.filter_map(|((lease, task_id), payload)| {
        let key = keys.next().unwrap_or_default();
        let shared = columns.shared.get(indexes.next().unwrap_or(0) as usize)?;
        Some(proto::Lease { lease, task_id, payload, key, ..shared.clone() })
    })
    .collect()
}

/// Merges each run of `Complete`s of one content type.
pub(crate) fn pack_reports(rows: &[proto::Report]) -> Vec<proto::Report> {
    fn complete(row: &proto::Report) -> Option<&proto::Complete> {
        if let Some(Report::Complete(done)) = &row.report { Some(done) } else { None }
    }
    let runs = rows.chunk_by(|left, right| {
        complete(left).zip(complete(right)).is_some_and(|(a, b)| a.content_type == b.content_type)
    });
    runs.map(|run| match complete(&run[0]) {
        Some(first) if run.len() > 1 => {
            let cells = run.iter().filter_map(complete);
            let (leases, outputs) = cells.map(|done| (done.lease, done.output.clone())).unzip();
            let content_type = first.content_type.clone();
            let columns = proto::CompleteColumns { leases, outputs, content_type };
            proto::Report { report: Some(Report::Completes(columns)) }
        }
        _ => run[0].clone(),
    })
    .collect()
}

pub(crate) fn unpack_results(
    columns: proto::ResultColumns,
) -> impl Iterator<Item = proto::TaskResult> {
    let proto::ResultColumns { ids, outputs, content_type } = columns;
    let mut outputs = outputs.into_iter();
    ids.into_iter().map(move |id| proto::TaskResult {
        id,
        status: proto::TaskStatus::Succeeded.into(),
        output: outputs.next(),
        content_type: content_type.clone(),
        message: String::new(),
        output_available: true,
    })
}
