FROM python:3-slim
WORKDIR /app
COPY requirements.txt .
RUN pip install --no-cache-dir -r requirements.txt
COPY pricing.proto server.py ./
RUN python3 -m grpc_tools.protoc -I . --python_out=. --grpc_python_out=. pricing.proto
USER nobody
CMD ["python3", "server.py"]
