package com.example.orders;

import com.example.orders.PushHandler.InvalidOrderException;
import dev.pyramid.v1.ConsumerGrpc;
import dev.pyramid.v1.PushRequest;
import dev.pyramid.v1.PushResponse;
import dev.pyramid.v1.Rejected;
import io.grpc.Status;
import io.grpc.stub.StreamObserver;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.grpc.server.service.GrpcService;

/** Receives pushes. It is outside the transaction, so that it responds only after the commit. */
@GrpcService
class ConsumerService extends ConsumerGrpc.ConsumerImplBase {
  private static final Logger log = LoggerFactory.getLogger(ConsumerService.class);

  private final PushHandler handler;

  ConsumerService(PushHandler handler) {
    this.handler = handler;
  }

  @Override
  public void push(PushRequest push, StreamObserver<PushResponse> responses) {
    PushResponse response;
    try {
      response = handler.handle(push);
    } catch (InvalidOrderException error) {
      // The exception has rolled back the transaction, including the position.
      var rejected = Rejected.newBuilder().setOffset(error.offset).setReason(error.getMessage());
      response = PushResponse.newBuilder().setRejected(rejected).build();
    } catch (RuntimeException error) {
      // The pusher retries, and shows the description in its status.
      log.warn("push failed", error);
      var cause = NestedExceptionUtils.getMostSpecificCause(error);
      responses.onError(Status.UNKNOWN.withDescription(cause.toString()).asException());
      return;
    }
    responses.onNext(response);
    responses.onCompleted();
  }
}
