# Builds every image of Pyramid, with Docker or with `buildah build --layers`. The target is the image's name:
#
#   docker build --target pyramid-writer --tag localhost/pyramid-writer:0.1.0 .
#
# The first image compiles the programs of all, for the platform of the build: amd64 or arm64.
# `--build-arg PROFILE=quick` compiles much faster, for a trial.
#
# `--build-context programs=DIR` takes finished programs instead, and needs no base image. Tests and
# releases do that in e2e/tools/cluster/images.sh. DIR has the layout of the stage `programs`.

# A Debian image with rustup and the version of rust-toolchain.toml.
ARG RUST_IMAGE=docker.io/library/rust:1.95.0-slim-bookworm

FROM ${RUST_IMAGE} AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends musl-tools \
    && rustup target add "$(uname -m)-unknown-linux-musl"
WORKDIR /source
COPY . .
ARG PROFILE=dist
# With the caches, a build continues after an interruption, and a change does not rebuild the dependencies.
# Cargo compares only times, so without `touch` it could reuse the crates of another checkout.
RUN --mount=type=cache,id=pyramid-registry,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,id=pyramid-target,target=/target,sharing=locked \
    find . -type f -exec touch {} + \
    && platform="$(uname -m)-unknown-linux-musl" \
    && programs="pyramid-operator pyramid-writer pyramid-pusher pyramid orders" \
    && cargo build --locked --profile "$PROFILE" --target "$platform" --target-dir /target \
        --workspace $(printf -- '--bin %s ' $programs) \
    && cd "/target/$platform/$PROFILE" \
    && install -D --target-directory /programs $programs

# The programs, and in /base the files that every image has. Static programs need only the CA certificates.
FROM scratch AS programs
COPY --from=build /etc/ssl/certs/ca-certificates.crt /base/etc/ssl/certs/
COPY --from=build /programs /

FROM scratch AS base
COPY --from=programs /base /
# Transparent huge pages would keep far more memory resident than is in use.
ENV MIMALLOC_ALLOW_THP=0
USER 65532:65532

FROM base AS pyramid-operator
COPY --from=programs /pyramid-operator /
ENTRYPOINT ["/pyramid-operator"]

FROM base AS pyramid-writer
COPY --from=programs /pyramid-writer /
ENTRYPOINT ["/pyramid-writer"]

FROM base AS pyramid-pusher
COPY --from=programs /pyramid-pusher /
ENTRYPOINT ["/pyramid-pusher"]

FROM base AS pyramid-orders
COPY --from=programs /orders /
ENTRYPOINT ["/orders"]

# The CLI is the last stage, and so the default target.
FROM base AS pyramid
COPY --from=programs /pyramid /
ENTRYPOINT ["/pyramid"]
