server:
  port: 8080
shop:
  admins: [alice, bob]
  max-items: 20
  warehouses:
    - {host: north.example.com, port: 7000}
    - {host: south.example.com, port: 7001}
