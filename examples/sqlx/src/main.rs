//! Writes an order and its task in one transaction.

use cronoq::{TaskSpec, outbox_text};
use serde_json::json;
use sqlx::{Connection, PgConnection};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut db = PgConnection::connect(&std::env::var("DATABASE_URL")?).await?;

    // docs: outbox
    let mut tx = db.begin().await?;
    let order: i32 = sqlx::query_scalar("INSERT INTO orders (item) VALUES ('tea') RETURNING id")
        .fetch_one(&mut *tx)
        .await?;
    let task = TaskSpec::new("invoice", json!({ "order": order }));
    let key: String = sqlx::query_scalar("SELECT cronoq_outbox.submit($1)")
        .bind(outbox_text(&task)?)
        .fetch_one(&mut *tx)
        .await?;
    tx.commit().await?;
    // docs: end
    println!("{order} {key}");
    Ok(())
}
