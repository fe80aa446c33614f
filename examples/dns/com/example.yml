www: {host: 10.0.0.1, ttl: 60}
api/x1: {host: 10.0.0.2, port: 8080}
api/x2: {host: 10.0.0.3, port: 8080}
