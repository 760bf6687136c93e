# From the root of the repository: docker build -f kv/package/Dockerfile -t raftkv .
FROM rust:1-trixie AS build
WORKDIR /raftkv
COPY . .
RUN cargo build --release --locked -p kv

FROM debian:trixie-slim
COPY --from=build /raftkv/target/release/raftkv /usr/local/bin/
ENV RAFTKV_DATA=/data RAFTKV_LISTEN=0.0.0.0:7001 RAFTKV_LISTEN_PEERS=0.0.0.0:8001
EXPOSE 7001 8001
VOLUME /data
ENTRYPOINT ["raftkv", "server"]
