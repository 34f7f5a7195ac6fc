//! Handles the kinds of pool "rust", or with "call" calls the other pools' through definitions.

mod awkward_kinds;
mod go_kinds;
mod python_kinds;
mod typescript_kinds;

use std::collections::BTreeMap;

use chrono::{DateTime, TimeDelta, Utc};
use cronoq::{
    Attempt, Client, ClientOptions, HandlerError, Schemas, Task, TaskSpec, Worker, WorkerOptions,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Deserialize, JsonSchema, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    /// With a description, schemars writes the enum as a union.
    Open,
    Paid,
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Address {
    city: String,
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Line {
    sku: String,
    note: Option<String>,
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Order {
    id: i64,
    at: DateTime<Utc>,
    status: Status,
    address: Address,
    lines: Vec<Line>,
    seal: Vec<u8>,
    coupon: Option<String>,
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Receipt {
    next_id: i64,
    due: DateTime<Utc>,
    status: Status,
    city: String,
    lines: Vec<Line>,
    seal: Vec<u8>,
}

#[derive(Deserialize, JsonSchema, Serialize)]
#[serde(rename_all = "lowercase", tag = "type")]
enum Shape {
    Circle { radius: f64 },
    Square { side: f64 },
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Drawing {
    shape: Shape,
    anchor: (i32, String),
    counts: BTreeMap<u32, u32>,
    parts: Vec<Drawing>,
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Draw {
    drawing: Drawing,
}

macro_rules! task {
    ($payload:ty, $kind:literal, $output:ty) => {
        impl Task for $payload {
            const KIND: &str = $kind;
            type Output = $output;

            fn defaults() -> TaskSpec {
                TaskSpec::default().pool("rust")
            }

            fn schemas() -> Schemas {
                Schemas::of::<Self>()
            }
        }
    };
}

#[derive(Deserialize, JsonSchema, Serialize)]
struct Patch {
    plain: Option<u8>,
    #[serde(default)]
    defaulted: Option<Option<u8>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    skipped: Option<Option<u8>>,
}

task!(Patch, "patch", Patch);
task!(Order, "ship", Receipt);
task!(Draw, "draw", Drawing);

async fn ship(_: Attempt, order: Order) -> Result<Receipt, HandlerError> {
    let Order { id, at, status, address, lines, seal, coupon } = order;
    let city = coupon.unwrap_or(address.city);
    Ok(Receipt { next_id: id + 1, due: at + TimeDelta::hours(1), status, city, lines, seal })
}

macro_rules! ship {
    ($client:ident, $kinds:ident) => {
        let line = |sku: &str, note: Option<&str>| $kinds::Line {
            sku: sku.into(),
            note: note.map(String::from),
        };
        let order = $kinds::Ship {
            id: 9_007_199_254_740_993,
            at: DateTime::from_timestamp_millis(1_772_368_245_123).unwrap(),
            status: $kinds::Status::Paid,
            address: $kinds::Address { city: "Köln".into() },
            lines: vec![line("a", Some("gift")), line("b", None)],
            seal: vec![0, 255],
            coupon: None,
        };
        let receipt = $client.submit_task(order).await?.result().await?;
        let note =
            |line: &$kinds::Line| format!("{}:{}", line.sku, line.note.as_deref().unwrap_or("-"));
        println!(
            "{} {} {} {} {} {}",
            receipt.next_id,
            receipt.due.timestamp_millis(),
            format!("{:?}", receipt.status).to_lowercase(),
            receipt.city,
            receipt.lines.iter().map(note).collect::<Vec<_>>().join(","),
            receipt.seal.iter().map(|byte| format!("{byte:02x}")).collect::<String>(),
        );
    };
}

async fn draw<T: Task>(client: &Client, sample: &str) -> anyhow::Result<()> {
    let drawing = client.submit_task(serde_json::from_str::<T>(sample)?).await?.result().await?;
    println!("{}", serde_json::to_string(&drawing)?);
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let endpoint = std::env::var("CRONOQ_ENDPOINT")?;
    if std::env::args().nth(1).as_deref() == Some("take-over") {
        let options = WorkerOptions { endpoint, pool: "typescript".into(), ..Default::default() };
        let mut worker = Worker::new(options)?;
        worker.task(async |_: Attempt, draw: typescript_kinds::Draw| {
            // zod's schemas do not show that the field and the result have one type.
            Ok::<_, HandlerError>(serde_json::from_value(serde_json::to_value(draw.drawing)?)?)
        })?;
        return Ok(worker.run_forever().await?);
    }
    let Some(sample) = std::env::args().nth(2) else {
        let options = WorkerOptions { endpoint, pool: "rust".into(), ..Default::default() };
        let mut worker = Worker::new(options)?;
        worker.task(ship)?;
        worker.task(async |_: Attempt, draw: Draw| Ok::<_, HandlerError>(draw.drawing))?;
        return Ok(worker.run_forever().await?);
    };
    let client = Client::new(ClientOptions { endpoint, ..Default::default() })?;
    for text in ["{}", r#"{"limit":null,"raw":null}"#, r#"{"limit":3}"#] {
        let read: awkward_kinds::Limited = serde_json::from_str(text)?;
        assert_eq!(serde_json::to_string(&read)?, text);
    }
    let ranked = |rank: i64| format!(r#"{{"rank":{rank}}}"#);
    let read = |rank| serde_json::from_str::<awkward_kinds::Ranked>(&ranked(rank));
    for rank in [i64::MIN, -1, 0, (1 << 53) + 1] {
        assert_eq!(serde_json::to_string(&read(rank)?)?, ranked(rank));
    }
    assert_eq!(read(-1)?.rank, awkward_kinds::RankedPayloadRank::Minus1);
    assert!(read(1).is_err());
    // An enum of strings does not take an object whose key is one of them.
    for text in [r#"{"by":"error"}"#, r#"{"by":{"error":null}}"#] {
        let read: awkward_kinds::Sorted = serde_json::from_str(text)?;
        assert_eq!(serde_json::to_string(&read)?, text);
    }
    // Base64 in a union is sent on as bytes.
    let parcel = |pin| format!(r#"{{"to":[{{"op":"locker","pin":{pin}}}]}}"#);
    let read = |pin| serde_json::from_str::<awkward_kinds::Parcel>(&parcel(pin));
    for pin in [r#""+/9hMA==""#, r#""-_9hMA==""#, "[251,255,97,48]"] {
        assert_eq!(serde_json::to_string(&read(pin)?)?, parcel("[251,255,97,48]"));
    }
    assert!([r#""abc""#, r#""a===""#, r#""a b=""#, "[256]"].iter().all(|pin| read(pin).is_err()));
    let patch: serde_json::Value = serde_json::from_str(&Patch::schemas().payload.unwrap())?;
    let has_default = |name| patch["properties"][name].get("default").is_some();
    assert_eq!(["plain", "defaulted", "skipped"].map(has_default), [true, false, false]);
    // The output of an older handler lacks the fields that were added since.
    let output: serde_json::Value = serde_json::from_str(&Patch::schemas().output.unwrap())?;
    assert_eq!(output["required"], serde_json::json!([]));
    ship!(client, python_kinds);
    ship!(client, go_kinds);
    ship!(client, typescript_kinds);
    draw::<python_kinds::Draw>(&client, &sample).await?;
    draw::<go_kinds::Draw>(&client, &sample).await?;
    draw::<typescript_kinds::Draw>(&client, &sample).await
}
