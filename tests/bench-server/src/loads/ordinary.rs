//! The load of a quiet server: appends that arrive at random times, on many streams.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Result;
use rustix::fs::{major, minor};
use tokio::time::sleep_until;

use super::{BYTES, Load, MESSAGE, MESSAGE_BYTES, random};
use crate::{
    client::Client,
    servers::CHECKPOINTS,
    tally::{Figure, Figures, Tally},
};

/// Covers two of proglog's checkpoints. An equal time before it lets idle streams be closed.
const TIME: Duration = Duration::from_secs(41);

impl Load<'_> {
    pub(super) async fn append_ordinarily(&self, streams: usize, rate: f64) -> Result<Figures> {
        self.prepare(streams, BYTES).await?;
        let (client, time) = (&mut self.connect().await?[0], self.time.unwrap_or(TIME));
        for stream in 0..streams {
            client.append(stream, MESSAGE).await?;
        }
        self.settle().await?;
        arrive(client, streams, rate, time).await?;
        let (server, data) = (&*self.server, self.server.data());
        let checkpoints = server.metric(CHECKPOINTS).await?;
        let (device, seconds) = (device_counts(&data), server.processor_seconds()?);
        let tally = arrive(client, streams, rate, time).await?;
        let appends = tally.units();
        let mut figures = tally.end(server.processor_seconds()? - seconds);
        if let Some((before, after)) = device.zip(device_counts(&data)) {
            let [flushes, bytes] = [0, 1].map(|it| (after[it] - before[it]) / appends);
            figures.extend([
                (Figure::Flushes, flushes),
                (Figure::DeviceBytes, bytes / MESSAGE_BYTES as f64),
            ]);
        }
        let counts = checkpoints.zip(server.metric(CHECKPOINTS).await?);
        figures.extend(counts.map(|(before, after)| (Figure::Turnovers, after - before)));
        Ok(figures)
    }
}

/// Appends with exponentially distributed pauses. An append that is due during another follows it at once.
async fn arrive(client: &mut Client, streams: usize, rate: f64, time: Duration) -> Result<Tally> {
    const STEPS: usize = 1 << 20;
    let (tally, began, mut due) = (Tally::begin(), Instant::now(), Duration::ZERO);
    while due < time {
        sleep_until((began + due).into()).await;
        let sent = Instant::now();
        client.append(random(streams), MESSAGE).await?;
        tally.add(sent, 1.0);
        due += Duration::from_secs_f64((STEPS as f64 / (1 + random(STEPS)) as f64).ln() / rate);
    }
    Ok(tally)
}

/// Returns the flushes and the written bytes of the block device that has `path`. They include those of other programs.
fn device_counts(path: &Path) -> Option<[f64; 2]> {
    let device = fs::metadata(path).ok()?.dev();
    let place = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    // Linux counts flushes only for whole disks.
    let disk = if Path::new(&place).join("partition").exists() {
        ".."
    } else {
        "."
    };
    let stat = fs::read_to_string(format!("{place}/{disk}/stat")).ok()?;
    let field = |at| stat.split_whitespace().nth(at)?.parse::<f64>().ok();
    Some([field(15)?, field(6)? * 512.0])
}
