server:
  port: 9090
