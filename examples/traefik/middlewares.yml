http:
  middlewares:
    compress:
      compress: {}
    headers:
      headers:
        customResponseHeaders:
          X-Shop: open
