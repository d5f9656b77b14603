//! Appends and subscribes from async code, with backpressure and a timeout.

use std::time::Duration;

use futures_lite::StreamExt;
use proglog::{AppendOptions, Log, Options};
use tokio::{task::spawn_blocking, time::timeout};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let log = spawn_blocking(|| Log::open("clicks", Options::new())).await??;
    let clicks = log.subscribe(log.next_offset()).into_stream();
    let counter = tokio::spawn(clicks.take(1001).count());

    let mut appends = Vec::new();
    for number in 0..1000 {
        appends.push(log.append_async(&format!("click {number}"))); // queued at once
        if log.queued_bytes() > 8 << 20 {
            // The queue has no limit. An empty batch completes after all earlier appends.
            let empty = log.append_batch_async::<&str>([], AppendOptions::new());
            empty.await?;
        }
    }
    for append in appends {
        append.await?;
    }

    let mut last = log.append_async("last click");
    let offset = match timeout(Duration::from_secs(1), &mut last).await {
        Ok(appended) => appended?,
        Err(_) => last.await?, // a timeout does not cancel the append
    };
    println!("{} clicks, up to offset {offset}", counter.await?);
    Ok(spawn_blocking(|| log.close()).await??)
}
