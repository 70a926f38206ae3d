# A store for the chat. Behind a proxy that serves both the page and /v1/, `cors_origins` is not needed.
gateway:
  cors_origins: ["http://127.0.0.1:3000", "http://localhost:3000"]
tables:
  chat: {}
  members: {}
  pictures: {}
