//! Accepts connections, and reads the requests of each.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use pyramid_runtime::net::{self, Accept, AcceptedConnection, ConnectionAge};
use tokio::io::{AsyncBufReadExt as _, BufReader, copy_buf, sink, split};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::calls::{Api, Call};
use crate::memory::StageReservation;
use crate::port::{GUIDE, Port};
use crate::produce::Appender;
use crate::responder::{self, Signals, Step, StepQueue};
use crate::wire::{Input, Request, Response};

const READ_BUFFER_BYTES: usize = 16 << 10;
/// The time without a request after which the sessions are closed, because the Writer reserves
/// memory for each.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_millis(100);
/// The time that a client gets to read the last responses and close its side.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that requests in flight get to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves Kafka producers until `stop` is cancelled.
pub async fn serve(port: Port, accept: impl Accept, stop: CancellationToken) {
    tracing::info!(address = %port.address, guide = GUIDE, "serving Kafka producers");
    let port = Arc::new(port);
    // While a connection waits for room, later ones wait in the backlog of the socket.
    let incoming = net::incoming_with_age(accept, ConnectionAge::UNLIMITED).then({
        let port = Arc::clone(&port);
        move |accepted| {
            let port = Arc::clone(&port);
            async move {
                let connection = accepted?;
                io::Result::Ok((connection, port.memory.reserve_connection().await))
            }
        }
    });
    let serve = |(connection, memory): (AcceptedConnection, StageReservation)| {
        serve_connection(Arc::clone(&port), connection, memory, stop.child_token())
    };
    net::serve_connections(incoming, &stop, SHUTDOWN_TIMEOUT, serve).await;
}

/// Serves one connection. Every request that was read gets its response before it closes.
pub(crate) async fn serve_connection(
    port: Arc<Port>,
    connection: AcceptedConnection,
    mut memory: StageReservation,
    closing: CancellationToken,
) {
    // A port that listens on all addresses cannot know otherwise which of them the client can reach.
    let broker = connection.local_address().unwrap_or(port.address);
    let (input, output) = split(connection);
    let mut input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
    let signals = Signals {
        closing,
        is_session_broken: AtomicBool::new(false),
    };
    let (steps, queued) = StepQueue::new();
    let (read, written) = tokio::join!(
        Box::pin(read_requests(
            &port,
            broker,
            &signals,
            steps,
            &mut input,
            &mut memory
        )),
        responder::run(&port, &signals, queued, output),
    );
    for error in [read.err(), written.err()].into_iter().flatten() {
        if error.kind() == io::ErrorKind::Other {
            port.log_disconnect(&error.to_string());
        } else {
            tracing::debug!(%error, "connection to a Kafka client failed");
        }
    }
    // Closing a socket with unread requests resets it, and the client could lose responses.
    drop(timeout(LINGER_TIMEOUT, copy_buf(&mut input, &mut sink())).await);
}

async fn read_requests(
    port: &Port,
    broker: SocketAddr,
    signals: &Signals,
    steps: StepQueue,
    input: &mut Input,
    memory: &mut StageReservation,
) -> io::Result<()> {
    let mut appender = Appender::new(port, signals, &steps);
    loop {
        let has_request = tokio::select! {
            biased;
            () = signals.closing.cancelled() => false,
            buffered = input.fill_buf() => !buffered?.is_empty(),
            evicted = release_while_idle(&mut appender, memory) => return evicted,
        };
        if !has_request {
            return Ok(());
        }
        if signals.is_session_broken.swap(false, Ordering::Relaxed) {
            appender.close_sessions().await?;
            continue;
        }
        let end = read_request(port, broker, &mut appender, input).await?;
        steps.push(end).await?;
    }
}

/// Closes the sessions of an idle connection, and completes when another client needs its memory.
async fn release_while_idle(
    appender: &mut Appender<'_>,
    memory: &mut StageReservation,
) -> io::Result<()> {
    sleep(SESSION_IDLE_TIMEOUT).await;
    appender.close_sessions().await?;
    memory.reclaimed().await;
    Ok(())
}

/// Handles one request, and returns the step that ends its response.
async fn read_request(
    port: &Port,
    broker: SocketAddr,
    appender: &mut Appender<'_>,
    input: &mut Input,
) -> io::Result<Step> {
    let mut request = Request::start(input, &port.memory).await?;
    let key = request.i16().await?;
    let version = request.i16().await?;
    let (api, is_flexible) = Api::parse(key, version)?;
    let correlation_id: [u8; 4] = request.fixed().await?;
    request.skip_string().await?; // client_id
    let mut response = Response {
        bytes: correlation_id.to_vec(),
        is_flexible,
    };
    // A client must be able to read the header of `ApiVersions` without knowing its version.
    if is_flexible && api != Api::Versions {
        request.start_flexible().await?;
        response.put_tags();
    }
    let mut call = Call {
        port,
        version,
        request,
        response,
    };
    let mut is_expected = true;
    match api {
        Api::Produce => is_expected = appender.produce(&mut call).await?,
        Api::Versions => call.api_versions(),
        Api::Metadata => call.metadata(broker).await?,
        Api::InitProducerId => call.init_producer_id().await?,
        Api::DescribeConfigs => call.describe_configs().await?,
        Api::FindCoordinator => call.refuse_find_coordinator().await?,
        Api::ListOffsets => call.refuse_list_offsets().await?,
        Api::Fetch => call.refuse_fetch().await?,
        Api::CreateTopics => call.refuse_create_topics().await?,
        Api::DeleteTopics => call.refuse_delete_topics().await?,
        Api::DeleteRecords => call.refuse_delete_records().await?,
        Api::CreatePartitions => call.refuse_create_partitions().await?,
        Api::AlterConfigs | Api::IncrementalAlterConfigs => call.refuse_alter_configs(api).await?,
    }
    call.response.put_tags();
    let memory = call.request.finish().await?;
    Ok(Step::EndResponse {
        fields: call.response.bytes,
        is_expected,
        memory,
    })
}
