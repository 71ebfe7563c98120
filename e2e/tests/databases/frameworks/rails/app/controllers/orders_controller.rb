class OrdersController < ActionController::API
  def create
    id = params[:id]
    params[:items].each do |item|
      # GUIDE: Customer.transaction
    end
  end
end
