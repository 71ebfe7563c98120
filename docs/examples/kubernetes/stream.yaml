# A Stream only needs a name. By default it is stored by the default Writer, and every service
# account in its namespace can append and read.
apiVersion: pyramid.dev/v1
kind: Stream
metadata:
  name: orders
