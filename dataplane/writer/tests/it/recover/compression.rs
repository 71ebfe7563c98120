//! Tests that compressed appends are recovered from their frames in the archive.

use pyramid_writer::task::Task::{Archiver, Shipper};

use super::archive::is_in_archive;
use super::{DEFAULT, FLAGS, archived, recover, replacement_machine};
use crate::compression::{compressed, plain, texts};
use crate::machine::Machine;

#[tokio::test(start_paused = true)]
async fn lost_chunk_and_live_records_are_rebuilt_from_frames() {
    let (mut lost, mut writer) = Machine::with_stream_a(&[Archiver, Shipper], &[]).await;
    let mut expected = Vec::new();
    for name in ["shipped", "live"] {
        let texts = texts(name);
        let small = format!("small {name}");
        writer
            .session()
            .await
            .append(compressed(plain(&texts)))
            .await
            .unwrap();
        writer.append("a", &[&small]).await;
        archived(&writer, &lost.store).await;
        assert!(is_in_archive(&lost, &small) && !is_in_archive(&lost, &texts[0]));
        expected.extend(texts.into_iter().chain([small]));
        if name == "shipped" {
            writer.seal("a").await;
        }
    }
    lost.kill(writer).await;
    let mut keys = lost.store.objects().into_iter().map(|(key, _)| key);
    lost.store
        .lose(&keys.find(|key| key.as_str().ends_with(".chunk")).unwrap());

    let machine = replacement_machine(&lost);
    recover(&machine, DEFAULT).await.unwrap();
    let mut writer = machine.start(&FLAGS).await;
    assert_eq!(
        writer.values("a", 0).await,
        (0..).zip(expected).collect::<Vec<_>>()
    );
    writer.stop().await;
}
