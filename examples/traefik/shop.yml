http:
  routers:
    shop:
      rule: Host(`shop.example.com`)
      service: shop
      middlewares: [compress, headers]
      tls: {}
  services:
    shop:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:8081
          - url: http://127.0.0.1:8082
