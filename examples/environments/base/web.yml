port: 8080
languages: [en, de]
