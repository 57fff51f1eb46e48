AWSTemplateFormatVersion: "2010-09-09"
Description: >-
  A nodectl cluster: three servers, a scaling group of disposable workers, a load balancer and a bucket for backups.
  The steps are in docs/scaling-groups.md. This template has never run on AWS.

Parameters:
  KeyName:
    Type: AWS::EC2::KeyPair::KeyName
    Description: The key pair with which `nodectl node add` logs in to the servers.
  AdminCidr:
    Type: String
    AllowedPattern: ^(\d{1,3}\.){3}\d{1,3}/\d{1,2}$
    Description: The addresses that may use ssh and the API, such as 203.0.113.7/32.
  ImageId:
    Type: AWS::EC2::Image::Id
    # Not a parameter that follows the newest image, because each update of the stack would then replace the servers.
    Description: A Debian 12 or Ubuntu 24.04 image for amd64, with cloud-init and curl.
  RootDevice:
    Type: String
    Default: /dev/xvda
    Description: The image's root device, /dev/xvda for Debian and /dev/sda1 for Ubuntu.
  ServerType:
    Type: String
    Default: t3.medium
  WorkerType:
    Type: String
    Default: t3.medium
  WorkerUserData:
    Type: String
    NoEcho: true
    Default: ""
    Description: >-
      The output of `nodectl node add --cloud-init --disposable`, through gzip and base64.
      The group exists once this is set.
  MinWorkers:
    Type: Number
    Default: 2
    MinValue: 0
  MaxWorkers:
    Type: Number
    Default: 6
    MinValue: 1

Conditions:
  HasWorkers: !Not [!Equals [!Ref WorkerUserData, ""]]

Resources:
  Vpc:
    Type: AWS::EC2::VPC
    Properties:
      CidrBlock: 10.0.0.0/16
      EnableDnsHostnames: true
  Gateway:
    Type: AWS::EC2::InternetGateway
  GatewayAttachment:
    Type: AWS::EC2::VPCGatewayAttachment
    Properties:
      VpcId: !Ref Vpc
      InternetGatewayId: !Ref Gateway
  Routes:
    Type: AWS::EC2::RouteTable
    Properties:
      VpcId: !Ref Vpc
  DefaultRoute:
    Type: AWS::EC2::Route
    DependsOn: GatewayAttachment
    Properties:
      RouteTableId: !Ref Routes
      DestinationCidrBlock: 0.0.0.0/0
      GatewayId: !Ref Gateway
  SubnetA:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: 10.0.1.0/24
      AvailabilityZone: !Select [0, !GetAZs ""]
      MapPublicIpOnLaunch: true
  SubnetARoutes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties:
      SubnetId: !Ref SubnetA
      RouteTableId: !Ref Routes
  SubnetB:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: 10.0.2.0/24
      AvailabilityZone: !Select [1, !GetAZs ""]
      MapPublicIpOnLaunch: true
  SubnetBRoutes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties:
      SubnetId: !Ref SubnetB
      RouteTableId: !Ref Routes
  SubnetC:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Vpc
      CidrBlock: 10.0.3.0/24
      AvailabilityZone: !Select [2, !GetAZs ""]
      MapPublicIpOnLaunch: true
  SubnetCRoutes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    Properties:
      SubnetId: !Ref SubnetC
      RouteTableId: !Ref Routes

  NodeFirewall:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: nodectl nodes
      VpcId: !Ref Vpc
      SecurityGroupIngress:
        # The balancer keeps the clients' addresses, so these two cannot be limited to the network.
        - {IpProtocol: tcp, FromPort: 80, ToPort: 80, CidrIp: 0.0.0.0/0}
        - {IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: 0.0.0.0/0}
        - {IpProtocol: tcp, FromPort: 22, ToPort: 22, CidrIp: !Ref AdminCidr}
        - {IpProtocol: tcp, FromPort: 7400, ToPort: 7400, CidrIp: !Ref AdminCidr}
  BetweenNodes:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      GroupId: !GetAtt NodeFirewall.GroupId
      SourceSecurityGroupId: !GetAtt NodeFirewall.GroupId
      IpProtocol: "-1"

  Bucket:
    Type: AWS::S3::Bucket
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      # The nodes cannot delete versions, so an intruder on one cannot destroy the backups.
      VersioningConfiguration:
        Status: Enabled
      LifecycleConfiguration:
        Rules:
          - Status: Enabled
            NoncurrentVersionExpiration:
              NoncurrentDays: 30
  NodeRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Principal: {Service: ec2.amazonaws.com}
            Action: sts:AssumeRole
      Policies:
        - PolicyName: backups
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action: s3:ListBucket
                Resource: !GetAtt Bucket.Arn
              - Effect: Allow
                Action: [s3:GetObject, s3:PutObject, s3:DeleteObject]
                Resource: !Sub ${Bucket.Arn}/*
  NodeProfile:
    Type: AWS::IAM::InstanceProfile
    Properties:
      Roles: [!Ref NodeRole]

  # The servers' disks outlast their instances, which a new ImageId or KeyName replaces.
  ServerA:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, SubnetARoutes]
    Properties:
      ImageId: !Ref ImageId
      InstanceType: !Ref ServerType
      KeyName: !Ref KeyName
      SubnetId: !Ref SubnetA
      SecurityGroupIds: [!GetAtt NodeFirewall.GroupId]
      IamInstanceProfile: !Ref NodeProfile
      MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
      BlockDeviceMappings:
        - DeviceName: !Ref RootDevice
          Ebs: {VolumeSize: 50, VolumeType: gp3, Encrypted: true, DeleteOnTermination: false}
  ServerB:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, SubnetBRoutes]
    Properties:
      ImageId: !Ref ImageId
      InstanceType: !Ref ServerType
      KeyName: !Ref KeyName
      SubnetId: !Ref SubnetB
      SecurityGroupIds: [!GetAtt NodeFirewall.GroupId]
      IamInstanceProfile: !Ref NodeProfile
      MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
      BlockDeviceMappings:
        - DeviceName: !Ref RootDevice
          Ebs: {VolumeSize: 50, VolumeType: gp3, Encrypted: true, DeleteOnTermination: false}
  ServerC:
    Type: AWS::EC2::Instance
    DependsOn: [DefaultRoute, SubnetCRoutes]
    Properties:
      ImageId: !Ref ImageId
      InstanceType: !Ref ServerType
      KeyName: !Ref KeyName
      SubnetId: !Ref SubnetC
      SecurityGroupIds: [!GetAtt NodeFirewall.GroupId]
      IamInstanceProfile: !Ref NodeProfile
      MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
      BlockDeviceMappings:
        - DeviceName: !Ref RootDevice
          Ebs: {VolumeSize: 50, VolumeType: gp3, Encrypted: true, DeleteOnTermination: false}

  WorkerTemplate:
    Type: AWS::EC2::LaunchTemplate
    Condition: HasWorkers
    Properties:
      LaunchTemplateData:
        ImageId: !Ref ImageId
        InstanceType: !Ref WorkerType
        KeyName: !Ref KeyName
        SecurityGroupIds: [!GetAtt NodeFirewall.GroupId]
        IamInstanceProfile: {Arn: !GetAtt NodeProfile.Arn}
        MetadataOptions: {HttpTokens: required, HttpPutResponseHopLimit: 1}
        BlockDeviceMappings:
          - DeviceName: !Ref RootDevice
            Ebs: {VolumeSize: 30, VolumeType: gp3, Encrypted: true}
        UserData: !Ref WorkerUserData
  Workers:
    Type: AWS::AutoScaling::AutoScalingGroup
    Condition: HasWorkers
    Properties:
      LaunchTemplate:
        LaunchTemplateId: !Ref WorkerTemplate
        Version: !GetAtt WorkerTemplate.LatestVersionNumber
      MinSize: !Ref MinWorkers
      MaxSize: !Ref MaxWorkers
      VPCZoneIdentifier: [!Ref SubnetA, !Ref SubnetB, !Ref SubnetC]
      TargetGroupARNs: [!Ref HttpTargets, !Ref HttpsTargets]
      # Also replaces a machine that could not join, or that the cluster has removed.
      HealthCheckType: ELB
      HealthCheckGracePeriod: 600

  # It relays TCP, so the nodes keep ordering and serving the certificates.
  Balancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    DependsOn: GatewayAttachment
    Properties:
      Type: network
      Subnets: [!Ref SubnetA, !Ref SubnetB, !Ref SubnetC]
  HttpTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref Vpc
      Protocol: TCP
      Port: 80
      HealthCheckProtocol: HTTP
      HealthCheckPort: "80"
      HealthCheckPath: /.well-known/nodectl/health
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 2
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: deregistration_delay.timeout_seconds, Value: "30"}
        # A stopping node fails its health check, and then finishes its requests.
        - {Key: target_health_state.unhealthy.connection_termination.enabled, Value: "false"}
        - {Key: target_health_state.unhealthy.draining_interval_seconds, Value: "300"}
      Targets: [{Id: !Ref ServerA}, {Id: !Ref ServerB}, {Id: !Ref ServerC}]
  HttpListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref Balancer
      Protocol: TCP
      Port: 80
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref HttpTargets}]
  HttpsTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Properties:
      VpcId: !Ref Vpc
      Protocol: TCP
      Port: 443
      HealthCheckProtocol: HTTP
      HealthCheckPort: "80"
      HealthCheckPath: /.well-known/nodectl/health
      HealthCheckIntervalSeconds: 5
      HealthCheckTimeoutSeconds: 2
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 2
      TargetGroupAttributes:
        - {Key: deregistration_delay.timeout_seconds, Value: "30"}
        # A stopping node fails its health check, and then finishes its requests.
        - {Key: target_health_state.unhealthy.connection_termination.enabled, Value: "false"}
        - {Key: target_health_state.unhealthy.draining_interval_seconds, Value: "300"}
      Targets: [{Id: !Ref ServerA}, {Id: !Ref ServerB}, {Id: !Ref ServerC}]
  HttpsListener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Properties:
      LoadBalancerArn: !Ref Balancer
      Protocol: TCP
      Port: 443
      DefaultActions: [{Type: forward, TargetGroupArn: !Ref HttpsTargets}]

Outputs:
  CreateCluster:
    Description: Run this on your workstation. On Ubuntu, the user is ubuntu.
    Value: !Sub >-
      nodectl node add admin@${ServerA.PublicIp} admin@${ServerB.PublicIp} admin@${ServerC.PublicIp}
      --zone ${ServerA.AvailabilityZone},${ServerB.AvailabilityZone},${ServerC.AvailabilityZone}
      --recovery-key-file recovery.key
  SetBackups:
    Value: !Sub nodectl backups set --store s3://${Bucket}/cluster --region ${AWS::Region} --machine-role
  BalancerName:
    Description: Point your domains here.
    Value: !GetAtt Balancer.DNSName
