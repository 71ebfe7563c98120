services:
  pyramid:
    image: ${PYRAMID_IMAGE:?set it to the image of the CLI}
    command:
      - dev
      - --data-dir=/data
      - --file=/manifests/manifests.yaml
      - --expose
      - --local-listen=0.0.0.0:7410
      - --allow-host=pyramid
      - --target=billing=billing:50051
      - --target=search=search:8081
    ports: ["127.0.0.1:7410:7410"]
    volumes: [".:/manifests:ro"]
    tmpfs: ["/data:uid=65532"]
  billing:
    image: ${ORDERS_IMAGE:?set it to the image of the sample application}
    command: ["--listen=0.0.0.0:50051", "--database=/data/orders.db"]
    tmpfs: ["/data:uid=65532"]
  search:
    image: ${ORDERS_IMAGE}
    command: ["--http", "--listen=0.0.0.0:8081", "--database=/data/orders.db"]
    tmpfs: ["/data:uid=65532"]
